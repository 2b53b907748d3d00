"""HCL and JSON files and flags, converted to typed options. `load.py` has the steps in their order.

All keys have their types in `options.py`. Features have the rules for their own keys (`features.py`). `secrets.py` finds the
values that logs must hide.
"""
