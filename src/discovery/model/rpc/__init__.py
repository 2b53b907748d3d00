"""RPC methods with their requests and replies, and the interface through which they are called."""
