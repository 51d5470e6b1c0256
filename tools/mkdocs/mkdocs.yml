# Settings of the manual's site. tools/site adds the name, the pages, the navigation and hooks.py.
strict: true
validation:
  # tools/site checks this for doc/. Other linked pages need no entry in the navigation.
  omitted_files: ignore
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
theme:
  name: material
  # The site loads nothing from other servers.
  font: false
  features: [content.code.copy, navigation.footer, search.highlight, toc.integrate]
plugins: [search, offline]
extra:
  # Written by hooks.py. Without a script of this name, the plugin `offline` loads one from the internet.
  polyfills: [assets/iframe-worker.js]
markdown_extensions:
  - sane_lists
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
