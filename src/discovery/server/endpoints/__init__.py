"""RPC methods of the core. The function `install` of each module adds its methods with their handlers and access rules."""
