"""The command `apply`, which makes a cluster equal to a directory of files. It only uses endpoints that Consul has too.

`directory.py` reads the files, `plan.py` compares them with the cluster, and `commands.py` writes the differences. Everything
that is specific to one kind of object is in `kinds/`.
"""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    cli={"apply": "Updates keys, policies and other objects from a directory"},
    requires=("mesh",),
)
