#!/bin/bash
# types.sh TARGET DIR...: type-checks the product's Python and JavaScript in these directories, and lints all JavaScript.
# It skips the files in exempt.txt, and needs Node.js only if any JavaScript remains.
set -euo pipefail
target=$1 here=$(dirname "$(realpath "$0")")
shift
cd "$here/../../.."

files=$(find "$@" -type f \( -name '*.py' -o -name '*.js' -o -name '*.mjs' \) | grep -vxFf "$here/exempt.txt" | sort)
product=$(grep -vE '(^|/)tests/' <<<"$files" || true)
mapfile -t python < <(grep '\.py$' <<<"$product")
mapfile -t typed_javascript < <(grep 'js$' <<<"$product")
mapfile -t javascript < <(grep 'js$' <<<"$files")
status=0

# One run for each, because the scripts are separate programs, and two may have the same name.
for file in "${python[@]}"; do
    "$target/lint-venv/bin/python" -m mypy --strict --follow-imports=silent --cache-dir="$target/mypy" "$file" || status=1
done
((${#javascript[@]} > 0)) || exit "$status"

"${MAKE:-make}" --silent setup-node
tools=$target/lint-node
if ! cmp -s "$here/package.json" "$tools/installed.json"; then
    install -D -m 644 -t "$tools" "$here/package.json"
    npm install --prefix "$tools" --ignore-scripts --no-audit --no-fund --silent
    cp "$here/package.json" "$tools/installed.json"
fi
NODE_PATH=$tools/node_modules "$tools/node_modules/.bin/eslint" --config "$here/eslint.config.cjs" "${javascript[@]}" || status=1
((${#typed_javascript[@]} > 0)) || exit "$status"

# `--checkJs` would also check the exempt files that these import.
for file in "${typed_javascript[@]}"; do
    [[ $(head -n 1 "$file") == '// @ts-check' ]] || { echo "error: the first line of $file must be \`// @ts-check\`" >&2; status=1; }
done
"$tools/node_modules/.bin/tsc" --allowJs --strict --noEmit --target esnext --module preserve "${typed_javascript[@]}" || status=1
exit "$status"
