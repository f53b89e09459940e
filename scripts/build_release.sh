#!/bin/sh
# Usage: build_release.sh [TAG]
# Builds, tests and packages a release for this machine's architecture, and publishes nothing. Needs Docker and Helm.
# Writes the downloads to dist/release and the image to dist/image.tar. IMAGE is the repository that the chart pulls from.
set -eu
cd "$(dirname "$0")/.."

version=$(scripts/check_version.sh "${1:-}")
architecture=$(uname -m)
repository=$(echo "${IMAGE:-starling}" | tr '[:upper:]' '[:lower:]')
image=$repository:$version-$architecture

scripts/need.sh docker helm
python=$(scripts/venv.sh)

rm -rf dist
docker build --target dist --output dist .
# An attestation would turn the image into an index, which `docker manifest create` rejects.
BUILDX_NO_DEFAULT_ATTESTATIONS=1 docker build --tag "$image" .
STARLING_TEST_IMAGE=$image "$python" -m pytest tests/release

mkdir dist/release
cp dist/*.whl dist/release
tar --create --gzip --owner=0 --group=0 --file "dist/release/starling-$version-$architecture-linux.tar.gz" \
    LICENSE -C dist starling -C ../deploy starling.service
docker save --output "dist/image.tar" "$image"

cp -R deploy/helm/starling dist/chart
sed -i "s|repository: starling$|repository: $repository|" dist/chart/values.yaml
helm lint --strict dist/chart
if ! helm template dist/chart | grep --quiet --fixed-strings "$repository:$version"; then
    echo "the chart does not use $repository:$version; check image.repository in values.yaml" >&2
    exit 1
fi
helm package dist/chart --destination dist/release
rm -r dist/chart

ls -l dist/release dist/image.tar
