# Pushing a tag such as v0.4.0 publishes the files of deploy/release and the container images, for amd64 and arm64,
# and the manual.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

defaults:
  run:
    shell: bash

jobs:
  # CI passes if it cannot download the advisories. A release does not.
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the advisories and the manual's links
        run: |
          "$CONDA/bin/conda" create -qy -p "$PWD/target/conda" --override-channels -c conda-forge \
            cargo-deny=0.19 mdbook=0.5 lychee=0.23
          target/conda/bin/cargo-deny --locked check advisories
          deploy/site

  build:
    needs: check
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    # The program needs at least the glibc that it was built with, so build it on the oldest supported system.
    container: rust:1.100-bookworm
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names this version
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml ||
            { echo "::error::$GITHUB_REF_NAME is not the version in Cargo.toml"; exit 1; }
      - name: Build the release
        env:
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
        run: |
          # The checkout belongs to the runner's user. Without this line, git would not name the commit or its date.
          git config --global --add safe.directory "$PWD"
          deploy/release --output dist
      - name: Install the package
        run: |
          apt-get update
          apt-get install --yes ./dist/*.deb
          runuser -u flotilla -- flotilla cluster init --config /etc/flotilla/flotilla.toml
          flotilla --version | grep -F "(${GITHUB_SHA::12})"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: dist
          if-no-files-found: error

  images:
    needs: build
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: ${{ matrix.arch }}
          path: dist
      - name: Build and push the images of this architecture
        env:
          ARCH: ${{ matrix.arch }}
          GH_TOKEN: ${{ github.token }}
        run: |
          tar -xzf dist/*.tar.gz -C deploy/container --strip-components=2 --wildcards '*/bin/flotilla'
          tar -xzf dist/*.tar.gz -C deploy/container --strip-components=4 --wildcards '*/THIRD-PARTY-LICENSES'
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          options=(--file deploy/container/Dockerfile --build-arg BINARY=prebuilt)
          options+=(--build-arg "FLOTILLA_COMMIT=$GITHUB_SHA")
          options+=(--label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY")
          docker build "${options[@]}" --tag "$image-$ARCH" .
          docker build "${options[@]}" --tag "$image-trivy-$ARCH" --target trivy .
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$image-$ARCH"
          docker push "$image-trivy-$ARCH"

  publish:
    needs: images
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: built
      - name: Merge the checksums
        # Both architectures pack the Helm chart. The check fails if the two copies differ.
        run: |
          mkdir dist
          for folder in built/*; do cp "$folder"/* dist; done
          sort --unique built/*/SHA256SUMS >dist/SHA256SUMS
          cd dist
          sha256sum --check SHA256SUMS
      - name: Tag the images for both architectures, and publish the files
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for tag in "$image" "$image-trivy"; do
            docker buildx imagetools create --tag "$tag" "$tag-amd64" "$tag-arm64"
          done
          options=(--repo "$GITHUB_REPOSITORY" --verify-tag)
          [[ $GITHUB_REF_NAME != *-* ]] || options+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" dist/* "${options[@]}" \
            --notes "CHANGELOG.md lists the changes. The container images are \`$image\` and \`$image-trivy\`."

  # In the repository's settings, the source of Pages must be GitHub Actions, and the environment must allow tags.
  manual:
    needs: publish
    if: ${{ !contains(github.ref_name, '-') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/configure-pages@v5
        id: pages
      - name: Build the site and check its links
        env:
          # The page for unknown addresses finds its style sheets by this path.
          MDBOOK_OUTPUT__HTML__SITE_URL: ${{ steps.pages.outputs.base_path }}/
        run: |
          "$CONDA/bin/conda" create -qy -p "$PWD/target/conda" --override-channels -c conda-forge mdbook=0.5 lychee=0.23
          deploy/site "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME"
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/site
      - uses: actions/deploy-pages@v4
        id: deploy
