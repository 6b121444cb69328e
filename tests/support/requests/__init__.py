"""Generated argument models, and programs that send their requests through each adapter."""
