# The documentation site. `make docs` builds it with Zensical into build/site.
site_name: gimmal
site_description: "A clustered, peer-to-peer, replicated store for keys, queues and pub/sub, with jobs and a cache built on it"
site_dir: build/site
use_directory_urls: false # the pages can be read from the disk too

theme:
  font: false # readers load nothing from other hosts
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/sun, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/moon, name: Switch to light mode }
extra_css: [site.css]

markdown_extensions:
  - attr_list
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: { permalink: true }

plugins:
  - search
  - awesome-nav # the order of the pages is in docs/.nav.yml
  - macros:
      module_name: tools/reference
      render_by_default: false
      force_render_paths: |
        reference/
        contributing/simulators.md
        how-to/containers.md
        tutorial/examples.md
      # The marks are comments, so that a page can also be read as a file.
      j2_variable_start_string: "<!--{{"
      j2_variable_end_string: "}}-->"
      j2_comment_start_string: "<!--{#-->"
      j2_comment_end_string: "<!--#}-->"
      on_error_fail: true
      on_undefined: strict
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            line_length: 80
            members_order: source
            separate_signature: true
            show_overloads: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
