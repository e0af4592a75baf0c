#!/usr/bin/env bash
# Publishes a tag from GitHub Actions, after `make dist`: pushes the image and the chart to the repository's registry,
# and creates a release with the files in target/dist. Needs GH_TOKEN, and the variables that Actions sets.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

registry=${REGISTRY:-ghcr.io}
version=${GITHUB_REF_NAME#v}
image=$registry/${GITHUB_REPOSITORY,,}
charts=oci://$image/charts
files=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME

scripts/release/check-tag.sh "$GITHUB_REF_NAME"
(cd target/dist && sha256sum --check --quiet SHA256SUMS)

helm=$(realpath -m "${OUTBOX_DEV_DIR:-.dev}")/kubernetes-helm
scripts/install/conda-forge.sh "$helm" kubernetes-helm
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The published chart defaults to the published image and runbook.
cp -r packaging/helm/outbox-tailer "$work"
sed -i -e "s|repository: \"\".*|repository: $image|" -e "s|runbookUrl: \"\"|runbookUrl: $files/docs/operations.md|" \
    "$work/outbox-tailer/values.yaml"
"$helm/bin/helm" package "$work/outbox-tailer" --destination "$work"

# Docker, Podman, buildah and Helm all read this file.
export DOCKER_CONFIG=$work REGISTRY_AUTH_FILE=$work/config.json HELM_REGISTRY_CONFIG=$work/config.json
printf '{"auths": {"%s": {"auth": "%s"}}}' "$registry" "$(printf %s "$GITHUB_ACTOR:$GH_TOKEN" | base64 --wrap 0)" >"$work/config.json"
PUSH=$image:$version env -u GH_TOKEN make image
"$helm/bin/helm" push "$work/outbox-tailer-$version.tgz" "$charts"

gh release create "$GITHUB_REF_NAME" target/dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --title "$version" --notes "\
- [Changelog]($files/CHANGELOG.md)
- Image: \`$image:$version\`
- Chart: \`$charts/outbox-tailer\`, version $version"
