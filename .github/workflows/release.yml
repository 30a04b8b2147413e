# Turns a tag into a draft release. docs/releasing.md has the procedure.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  notes:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: installer/packaging/release-notes.sh "$GITHUB_REF_NAME" >notes.md
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with: { name: notes, path: notes.md }

  gate:
    needs: notes
    uses: ./.github/workflows/gate.yml

  dependencies:
    needs: notes
    uses: ./.github/workflows/dependencies.yml

  packages:
    needs: notes
    uses: ./.github/workflows/packages.yml

  # Only this job can sign and write. It runs no code from the repository or its dependencies.
  draft:
    needs: [gate, dependencies, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: notes }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: package-*, merge-multiple: true, path: assets }
      - run: sha256sum castrum* >SHA256SUMS
        working-directory: assets
      - id: provenance
        name: Sign the provenance of every file
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with: { subject-path: assets/* }
      - name: Sign the SBOM of the packages
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          sbom-path: assets/castrum.cdx.json
          subject-path: |
            assets/*.deb
            assets/*.tar.gz
      - name: Create the draft
        env:
          BUNDLE: ${{ steps.provenance.outputs.bundle-path }}
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: |
          cp "$BUNDLE" assets/provenance.sigstore.json
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Castrum $GITHUB_REF_NAME" --notes-file notes.md assets/*
