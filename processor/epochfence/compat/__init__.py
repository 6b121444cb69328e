"""What earlier releases wrote or were called. This code applies only to old programs and old data."""
