"""Parts of the simulation that inject faults or act as operators."""
