"""Sample data that several test directories use."""
