"""Agents whose disks are full, slow, corrupt or lost."""
