# The site that `make docs` builds from docs/. tools/site.py adds the home page and the API reference.
site_name: tsugi-kpool
site_description: Faster LoRA layers and low-bandwidth distributed fine-tuning (local SGD) for PyTorch and PEFT
site_url: https://tsugiai.github.io/tsugi-kpool/
repo_url: https://github.com/tsugiai/tsugi-kpool
repo_name: tsugiai/tsugi-kpool
copyright: Apache License 2.0

extra_css: [site.css]
theme:
  name: material
  font: false  # system fonts, so that pages make no third-party requests
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.sections
    - navigation.top
    - search.highlight
    - search.suggest
  icon:
    repo: fontawesome/brands/github
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: { icon: material/weather-sunny, name: Light }

nav:
  - Home: index.md
  - install.md
  - Fine-tuning:
      - train.md
      - data.md
      - labels.md
      - ollama.md
  - Faster layers:
      - layers.md
      - gpu.md
      - recipes.md
      - precision.md
  - Distributed training:
      - distributed.md
      - elastic.md
      - pool.md
  - Notebooks:
      - notebooks/one_line.ipynb
      - notebooks/distributed.ipynb
      - notebooks/pool.ipynb
      - notebooks/gpu_report.ipynb
  - Reference:
      - API: api.md
      - options.md
      - operators.md
      - support.md
      - benchmark.md
      - troubleshooting.md
      - migrating.md
      - architecture.md

hooks: [tools/site.py]
plugins:
  - search
  - mkdocs-jupyter: { include_source: true, ignore_h1_titles: false }
  - mkdocstrings:
      handlers:
        python:
          paths: [python]
          options:
            docstring_section_style: list
            docstring_options: { returns_multiple_items: false, returns_named_value: false, warn_unknown_params: false }
            extensions: [griffe_sphinx]  # reads the "#:" comments of fields
            heading_level: 3
            line_length: 80
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_docstring_attributes: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            show_symbol_type_toc: true
            signature_crossrefs: false

markdown_extensions:
  - attr_list
  - md_in_html
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  links: { anchors: warn, absolute_links: warn, unrecognized_links: warn }
  nav: { omitted_files: warn, not_found: warn }
