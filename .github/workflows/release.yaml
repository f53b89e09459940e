# A tag vX.Y.Z publishes the image and the chart, and drafts a release with the binary and the wheel.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Build
        run: |
          version=${GITHUB_REF_NAME#v}
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          printf 'VERSION=%s\nIMAGE=%s\n' "$version" "$image" >>"$GITHUB_ENV"
          docker build --target dist --output dist .
          docker build --tag "$image:$version" .

      - name: Test the wheel and the image
        run: |
          test "$(docker run --rm "$IMAGE:$VERSION" --version)" = "starling $VERSION"
          test "$(stat --format %s dist/starling)" -le 60000000
          "$(scripts/venv.sh)" -m pytest tests/deploy/test_wheel.py

      - name: Package
        run: |
          mkdir release
          cp dist/*.whl release
          tar --create --gzip --file "release/starling-$VERSION-x86_64-linux.tar.gz" LICENSE -C dist starling -C ../deploy starling.service
          sed -i "s|repository: starling$|repository: $IMAGE|" deploy/helm/starling/values.yaml
          helm package deploy/helm/starling --destination release
          cd release && sha256sum -- * >SHA256SUMS

      - name: Publish
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$IMAGE:$VERSION"
          helm push "release/starling-$VERSION.tgz" "oci://$IMAGE/charts"
          gh release create "$GITHUB_REF_NAME" release/* --draft --verify-tag --notes "See CHANGELOG.md."
