"""Backups of ranges, and recovery from lost files and servers."""
