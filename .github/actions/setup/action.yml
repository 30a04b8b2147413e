name: Set up the runner
description: Installs Rust and Node.js, downloads the locked crates, and frees disk space.

runs:
  using: composite
  steps:
    # A newer Clippy has new warnings, and every warning fails the build.
    - name: Install Rust
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt --no-self-update
        # With both directories named, Cargo also works under sudo.
        cat >>"$GITHUB_ENV" <<END
        RUSTUP_TOOLCHAIN=$version
        RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup}
        CARGO_HOME=${CARGO_HOME:-$HOME/.cargo}
        CARGO_INCREMENTAL=0
        END

    - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
      with: { node-version-file: .node-version }

    - name: Download the locked crates
      shell: bash
      run: cargo fetch --locked

    # The builds and the nodes' disks need the space. A job in a container does not see these directories.
    - name: Delete unused SDKs
      if: runner.os == 'Linux' && runner.environment == 'github-hosted'
      shell: bash
      run: tests/scripts/as-root.sh rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift
