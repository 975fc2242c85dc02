# The settings of the manual's site. The script build adds the sidebar.
site_name: Countersign
docs_dir: pages
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: |
  /*.md
  /docs/dev/
  /examples/
  /raft/
theme:
  name: material
  font: false # the default fonts come from a remote server
  features: [content.code.copy, navigation.footer]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra_css: [assets/code.css]
extra:
  # Browsers start no web worker from a file, so the search needs this script. By default it is loaded from a CDN.
  polyfills: [assets/iframe-worker/index.js]
markdown_extensions:
  - pymdownx.highlight:
      default_lang: sh # the manual's indented blocks are commands
      pygments_lang_class: true # for code.css
  - pymdownx.superfences
  - toc:
      permalink: true
      # These are GitHub's anchors, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
plugins:
  meta: {}
  offline: {}
  search:
    pipeline: [stopWordFilter, trimmer] # with the stemmer, a search for "upgrade" finds nothing
