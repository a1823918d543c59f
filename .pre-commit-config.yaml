# The linters of deploy/test, for https://pre-commit.com: run `deploy/setup --test && pre-commit install`.
# The hooks run from .venv, so deploy/constraints.txt is the only list of versions.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types_or: [python, pyi]
        pass_filenames: false
      - id: documents
        name: documents
        entry: .venv/bin/python -m tests.support.docs.lint
        language: system
        always_run: true # a renamed or deleted file can break a citation
        pass_filenames: false
