#!/bin/bash
# Reads tests/inputs.txt of the repository in the current directory. Uncommitted and untracked files count.
#   inputs.sh changed REVISION NAME...  prints each NAME whose inputs differ from REVISION, and the reason.
#                                       An empty REVISION is the merge base with the upstream branch, or else with main.
#   inputs.sh hash NAME                 prints a hash of the inputs, or of all files if NAME has no entry.
#   inputs.sh check NAME...             fails unless exactly these names have entries, and every pathspec matches a file.
set -euo pipefail
root=$(git rev-parse --show-toplevel)
cd "$root"
table=tests/inputs.txt

fail() {
    echo "error: $*" >&2
    exit 1
}

# The pathspecs of each name, separated by spaces.
declare -A inputs=()
if [[ -e $table ]]; then
    while read -r name line || [[ -n $name ]]; do
        [[ -z $name || $name == '#'* || -z $line ]] || inputs[$name]+=" $line"
    done <"$table"
fi

require_entries() {
    for name in "$@"; do
        [[ -v inputs[$name] ]] || fail "$table has no entry for \`$name\`; add a line with its inputs"
    done
}

# Prints the matching files that exist and are not ignored. Each ends with a NUL.
list_files() {
    comm -z -23 <(git ls-files -z --cached --others --exclude-standard -- "$@" | sort -zu) <(git ls-files -z --deleted -- "$@" | sort -zu)
}

default_base() {
    for branch in '@{upstream}' main origin/main; do
        git merge-base HEAD "$branch" 2>/dev/null && return
    done
    fail "HEAD has no merge base with an upstream branch or with main; name a revision with SINCE=REVISION"
}

print_changed() {
    local revision=$1
    shift
    require_entries "$@"
    [[ -n $revision ]] || revision=$(default_base)
    base=$(git rev-parse --quiet --verify --end-of-options "$revision^{commit}") ||
        fail "\`$revision\` is not a revision of this repository; check the name, or fetch it"

    for name in "$@"; do
        read -ra pathspecs <<<"${inputs[$name]}"
        # A moved file changes both its old and its new place.
        changed=$(git diff --name-only --no-renames "$base" -- "${pathspecs[@]}" && git ls-files --others --exclude-standard -- "${pathspecs[@]}")
        [[ -n $changed ]] || continue

        mapfile -t files <<<"$changed"
        reason=${files[0]}
        ((${#files[@]} == 1)) || reason+=" and $((${#files[@]} - 1)) more"
        printf '%-14s %s\n' "$name" "$reason"
    done
}

print_hash() {
    read -ra pathspecs <<<"${inputs[$1]:-.}"
    {
        list_files "${pathspecs[@]}" | xargs -0r stat --format='%a %N' --
        # Only regular files have contents. The line above has the target of each link.
        list_files "${pathspecs[@]}" | while IFS= read -rd '' file; do
            [[ ! -f $file ]] || printf '%s\0' "$file"
        done | xargs -0r sha256sum --
    } | sha256sum | cut -d' ' -f1
}

check() {
    require_entries "$@"

    local problems=()
    for name in "${!inputs[@]}"; do
        [[ " $* " == *" $name "* ]] || problems+=("\`$name\` is not a suite of the Makefile")
        read -ra pathspecs <<<"${inputs[$name]}"
        for pathspec in "${pathspecs[@]}"; do
            (($(list_files "${pathspec#:!}" | wc -c) > 0)) || problems+=("\`$pathspec\` of \`$name\` matches no file")
        done
    done

    for problem in "${problems[@]}"; do
        echo "error: $table: $problem" >&2
    done
    ((${#problems[@]} == 0))
}

case ${1:-} in
changed) print_changed "${@:2}" ;;
hash) print_hash "$2" ;;
check) check "${@:2}" ;;
*) fail "the first argument must be changed, hash or check" ;;
esac
