"""The CLI, against real and fake agents."""
