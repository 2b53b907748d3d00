"""Reading and parsing of configuration files."""
