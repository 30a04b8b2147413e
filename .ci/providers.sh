#!/bin/bash
# providers.sh PROVIDER...: prints those providers that the change in the current directory touches, each with the reason.
# The change starts at $CASTRUM_CI_BASE. The entries `ci-PROVIDER` of tests/inputs.txt say which files touch a provider.
set -euo pipefail

find_base() {
    if [[ -n ${CASTRUM_CI_BASE:-} ]]; then
        git rev-parse --quiet --verify --end-of-options "$CASTRUM_CI_BASE^{commit}" && return
        # The first push of a branch has no base, and a forced push may have removed it.
        echo "warning: ignoring CASTRUM_CI_BASE, because this clone has no commit \`$CASTRUM_CI_BASE\`" >&2
    fi

    # A shallow clone may have the branch but not the merge base.
    if base=$(git merge-base HEAD origin/main 2>/dev/null || git rev-parse --quiet --verify origin/main) &&
        [[ $base != $(git rev-parse HEAD) ]]; then
        echo "$base"
    else
        git rev-parse --quiet --verify HEAD^
    fi
}

if base=$(find_base); then
    "$(dirname "$0")/../tests/scripts/inputs.sh" changed "$base" "${@/#/ci-}" | sed 's/^ci-//'
else
    # The same two as for a change to the code that all providers share.
    printf '%-11s this clone has no earlier commit to compare with\n' local gcp
fi
