"""Mutation testing, which finds changes of the source that no test notices."""
