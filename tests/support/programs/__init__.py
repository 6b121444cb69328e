"""Programs that tests start in order to stop, kill or break them at a chosen point."""
