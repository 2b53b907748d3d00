# The hooks use the locked tools in .venv, so that they agree with CI. Enable them with `pre-commit install`.
repos:
  - repo: local
    hooks:
      - id: check
        name: ruff, import-linter and mypy
        entry: scripts/dev/check
        language: system
        types_or: [python, pyi, toml]
        pass_filenames: false
      - id: architecture
        name: architecture rules
        entry: scripts/test tests/test_architecture.py
        language: system
        files: ^src/.*\.py$
        pass_filenames: false
