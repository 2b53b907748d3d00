# Build and publish a release from a tag. CONTRIBUTING.md lists the settings that the repository needs.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions: {}

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    permissions:
      contents: read
    outputs:
      version: ${{ steps.names.outputs.version }}
      image: ${{ steps.names.outputs.image }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag, and extract the notes
        id: names
        env:
          REGISTRY: ${{ vars.IMAGE_REGISTRY }}
        run: |
          fail() {
            echo "::error::$1"
            exit 1
          }
          version=${GITHUB_REF_NAME#v}
          grep -qxF "__version__ = \"$version\"" src/discovery/__init__.py ||
            fail "The tag $GITHUB_REF_NAME differs from __version__ in src/discovery/__init__.py."
          grep -qxF "version = \"$version\"" packaging/python-client/pyproject.toml ||
            fail "The tag $GITHUB_REF_NAME differs from the version in packaging/python-client/pyproject.toml."
          [ -n "$REGISTRY" ] ||
            fail "The repository variable IMAGE_REGISTRY is not set. Set it to the host of GitHub's container registry."
          # The page of a release does not resolve links to the files of the repository.
          awk -v version="$version" '/^## / { is_selected = ($2 == version); next } is_selected' CHANGELOG.md |
            sed -E "s|\]\(([^):#][^):]*)\)|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/\1)|g" >notes.md
          grep -q . notes.md || fail "CHANGELOG.md has no section \"## $version - DATE\"."
          [ "$(wc -c <notes.md)" -le 125000 ] || fail "The section of CHANGELOG.md exceeds GitHub's limit of 125,000 characters."
          printf '%s\n' "version=$version" "image=$REGISTRY/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"
      - uses: actions/upload-artifact@v4
        with:
          name: notes
          path: notes.md

  test:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: scripts/test

  build:
    needs: check
    strategy:
      matrix:
        include: &machines
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends rpm
      - run: scripts/release
        env:
          IMAGE_REPOSITORY: ${{ needs.check.outputs.image }}
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.architecture }}
          path: dist
          compression-level: 0

  image:
    needs: build
    strategy:
      matrix:
        include: *machines
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist-${{ matrix.architecture }}
      - name: Build the image, and write a key in it
        run: |
          docker build --pull --file Containerfile --tag "discovery:$ARCHITECTURE" .
          docker run --detach --name agent "discovery:$ARCHITECTURE"
          trap 'docker logs agent' ERR
          timeout 120 sh -c 'until docker exec agent discovery kv put greeting hello; do sleep 1; done'
          docker save --output "$ARCHITECTURE.tar" "discovery:$ARCHITECTURE"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.architecture }}
          path: ${{ matrix.architecture }}.tar

  # Each job that publishes depends on this one, and so on the tests and all builds.
  collect:
    needs: [test, build, image]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: dist-*
      - name: Merge the files of both architectures
        run: |
          mkdir dist
          # Of the files that suit all architectures, the later ones replace the earlier ones.
          for folder in dist-arm64 dist-amd64; do
            (cd "$folder" && sha256sum --check --quiet SHA256SUMS && rm SHA256SUMS)
            mv "$folder"/* dist
          done
          (cd dist && sha256sum -- *) >SHA256SUMS
          mv SHA256SUMS dist
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: dist
          compression-level: 0

  publish-image-and-chart:
    needs: [check, collect]
    runs-on: ubuntu-latest
    timeout-minutes: 20
    permissions:
      packages: write
    env:
      IMAGE: ${{ needs.check.outputs.image }}
      VERSION: ${{ needs.check.outputs.version }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: "{image-*,release}"
          merge-multiple: true
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - name: Push the image and the chart
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for architecture in amd64 arm64; do
            docker load --input "$architecture.tar"
            docker tag "discovery:$architecture" "$IMAGE:$VERSION-$architecture"
            docker push "$IMAGE:$VERSION-$architecture"
          done
          docker buildx imagetools create --tag "$IMAGE:$VERSION" "$IMAGE:$VERSION"-{amd64,arm64}
          helm push "discovery-$VERSION.tgz" "oci://$IMAGE/charts"

  publish-distributions:
    needs: collect
    strategy:
      fail-fast: false
      matrix:
        distribution: [discovery_agent, discovery_agent_client]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: pypi-${{ matrix.distribution }}
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - name: Select the wheel and the source archive
        env:
          DISTRIBUTION: ${{ matrix.distribution }}
        run: mkdir dist && mv "$DISTRIBUTION"-* dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  # The release notifies users, so it appears when everything else is available.
  publish-release:
    needs: [publish-image-and-chart, publish-distributions]
    runs-on: ubuntu-latest
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: "{notes,release}"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          # A patch of an earlier minor release must not become the latest release.
          tags=$(gh release list --exclude-drafts --exclude-pre-releases --limit 1000 --json tagName --jq '.[].tagName')
          highest=$(printf '%s\n' "$tags" "$GITHUB_REF_NAME" | sort --version-sort | tail -n 1)
          is_latest=false
          [ "$highest" != "$GITHUB_REF_NAME" ] || is_latest=true
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "${GITHUB_REF_NAME#v}" --latest="$is_latest" \
            --notes-file notes/notes.md release/*
