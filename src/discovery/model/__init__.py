"""Records, commands and requests that packages exchange, and the interfaces between the packages."""
