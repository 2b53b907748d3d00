"""Rate limits, and the use of memory, file descriptors and the event loop."""
