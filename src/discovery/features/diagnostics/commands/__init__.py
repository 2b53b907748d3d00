"""The commands `doctor`, `debug` and `troubleshoot`."""
