"""Data structures that hold the rows of the store. They know nothing about Consul's data model."""
