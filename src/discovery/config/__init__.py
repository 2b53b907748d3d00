"""HCL and JSON files and flags, converted to typed options. `load.py` has the steps in their order.

All keys are declared in `options.py`, also those of features (`features.py`). `secrets.py` finds the values that logs must hide.
"""
