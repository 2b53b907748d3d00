"""The measured operations.

Each is a generator whose loop `while number := (yield)` runs the operation once for each number. No number comes twice. The code
before and after the loop is not measured.
"""

from . import changes, keys, lookups

# Lookups come last, because they leave work for later, such as subscriptions and reports of callers.
OPERATIONS = [*keys.OPERATIONS, *changes.OPERATIONS, *lookups.OPERATIONS]
