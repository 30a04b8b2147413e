#!/bin/bash
# Tests the selection of suites and providers by their inputs, in temporary repositories.
set -euo pipefail
scripts=$(dirname "$(realpath "$0")")
temporary=$(mktemp -d)
trap 'rm -rf "$temporary"' EXIT

# Git sets some of these for a hook, and they would point the commands below at the real repository.
unset "${!GIT_@}" "${!CASTRUM_@}" ONLY MAKE MAKEFLAGS
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1
status=0

# expect OUTPUT COMMAND...: compares the command's output on one line, which ends with FAILED if the command fails.
expect() {
    actual=$({ "${@:2}" 2>&1 || echo FAILED; } | tr -s ' \n' ' ')
    [[ ${actual% } == "$1" ]] && return
    printf 'error: line %s\n  expected: %s\n  actual:   %s\n' "${BASH_LINENO[0]}" "$1" "$actual" >&2
    status=1
}

commit() {
    git add --all
    git -c user.name=a -c user.email=a@example.org commit --quiet --allow-empty --message a
}

new_repository() {
    cd "$(mktemp -d -p "$temporary")"
    git init --quiet --initial-branch=main repository
    cd repository
    mkdir a b shared tests
    echo a >a/file
    echo b >b/file
    touch shared/{code.rs,notes.md}
    echo ignored >.gitignore
    printf '%s\n' '# A comment.' 'ci-a a' '' 'ci-a shared/*.rs' 'ci-b b shared/*.rs' >tests/inputs.txt
    printf 'test-ci-a test-ci-b test:\n\t@echo $@ >>../ran\n' >Makefile
    commit
}

inputs=$scripts/inputs.sh

# Committed, uncommitted, untracked, moved and deleted files select a suite. Other files do not.
new_repository
changed=("$inputs" changed main ci-a ci-b)
git switch --quiet --create topic
touch a/ignored shared/new.md
expect '' "${changed[@]}"
touch 'a/new file'
expect 'ci-a a/new file' "${changed[@]}"
commit
expect 'ci-a a/new file' "${changed[@]}"
echo edit >>shared/code.rs
expect 'ci-a a/new file and 1 more ci-b shared/code.rs' "${changed[@]}"
git reset --quiet --hard main
git mv a/file b/moved
expect 'ci-a a/file ci-b b/moved' "${changed[@]}"
expect "error: \`typo\` is not a revision of this repository; check the name, or fetch it FAILED" "$inputs" changed typo ci-a

# The default base is the merge base, with the upstream branch if there is one.
new_repository
git branch topic
touch b/later && commit
git switch --quiet topic
touch a/new && commit
expect 'ci-a a/new' "$inputs" changed '' ci-a ci-b
git branch pushed
git branch --quiet --set-upstream-to=pushed
expect '' "$inputs" changed '' ci-a ci-b

# The table must fit the suites and the files.
new_repository
expect '' "$inputs" check ci-a ci-b
expect "error: tests/inputs.txt has no entry for \`c\`; add a line with its inputs FAILED" "$inputs" check ci-a ci-b c
expect "error: tests/inputs.txt: \`ci-b\` is not a suite of the Makefile FAILED" "$inputs" check ci-a
rm b/file
expect "error: tests/inputs.txt: \`b\` of \`ci-b\` matches no file FAILED" "$inputs" check ci-a ci-b

# A resumed run repeats the steps whose inputs have changed. A step without an entry depends on all files.
new_repository
expect_resumed() {
    : >../ran
    "$scripts/suite.sh" all ../logs --resume test test-ci-a test-ci-b >/dev/null
    expect "$1" cat ../ran
}
expect_resumed 'test test-ci-a test-ci-b'
touch a/new
expect_resumed 'test test-ci-a'
commit
expect_resumed ''
echo edit >>shared/notes.md
expect_resumed 'test'
chmod +x b/file
expect_resumed 'test test-ci-b'
rm a/file
expect_resumed 'test test-ci-a'

# CI finds the base of the change, also in a detached or shallow clone.
new_repository
providers=("$scripts/../../.ci/providers.sh" a b)
origin=$PWD first=$(git rev-parse HEAD)
touch a/new && commit
touch b/new && commit
git clone --quiet "$origin" ../full && cd ../full
git switch --quiet --detach
expect 'b b/new' "${providers[@]}"
expect 'a a/new b b/new' env CASTRUM_CI_BASE="$first" "${providers[@]}"
expect "warning: ignoring CASTRUM_CI_BASE, because this clone has no commit \`0000000\` b b/new" env CASTRUM_CI_BASE=0000000 "${providers[@]}"
touch a/newer && commit && commit
expect 'a a/newer' "${providers[@]}"

git clone --quiet --depth=1 "file://$origin" ../shallow && cd ../shallow
reason='this clone has no earlier commit to compare with'
expect "local $reason gcp $reason" "${providers[@]}"
git fetch --quiet --depth=1 "file://$origin/../full" HEAD
git switch --quiet --detach FETCH_HEAD
expect 'a a/newer' "${providers[@]}"

exit $status
