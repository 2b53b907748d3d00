"""Tables of the database: their columns, and their content for each token. `docs/advanced/sql.md` lists them for users."""

from .definitions import TABLES, describe_tables
from .instance import Instance
from .instances import Instances
from .reading import request_errors

__all__ = ["TABLES", "Instance", "Instances", "describe_tables", "request_errors"]
