category: networking
description: A file from an archive.
roles: [master]
source:
  tarball: {url: "http://127.0.0.1:8000/page.tar.gz", sha256: 747b7c9f52fb4518083cc6a24eec20a2ac2173248b25636d9939b57792f697ef}
