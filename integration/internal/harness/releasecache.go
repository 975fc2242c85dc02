package harness

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"countersign.io/countersign/integration/cluster"
)

// cachedRelease returns a directory in the tools' cache with the programs of a commit, and builds them the first time.
// They always get the project's own flags and no race detector, so that all suites and checkouts share them.
func cachedRelease(commit string) (string, error) {
	// The name may be that of a branch, which moves.
	hash, err := exec.Command("git", "rev-parse", "--verify", commit+"^{commit}").Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %w", commit, errNotInClone, err)
	}

	flags, err := os.ReadFile("../cmd/buildflags.txt")
	if err != nil {
		return "", err
	}
	tags, err := cluster.BuildTags("..")
	if err != nil {
		return "", err
	}
	env := append(os.Environ(), "CGO_ENABLED=0",
		"GOFLAGS="+strings.TrimSpace(string(flags))+" -buildvcs=false -ldflags=-w -tags="+tags)

	query := exec.Command("go", "env", "GOFLAGS", "GOVERSION", "GOOS", "GOARCH", "GOAMD64", "GOARM64", "GOEXPERIMENT",
		"GOFIPS140")
	query.Env = env
	settings, err := query.Output()
	if err != nil {
		return "", fmt.Errorf("running %s: %w", query, err)
	}

	dir := cluster.Tool(fmt.Sprintf("releases/%.12s-%.6x/bin", hash, sha256.Sum256(settings)))
	return fillOnce(dir, func(dir string) error {
		source, err := sourceOf(commit)
		if err != nil {
			return err
		}
		build := exec.Command("go", "build", "-o", dir+"/", "./cmd/countersign", "./cmd/countersign-agent",
			"./integration/workload")
		build.Dir, build.Env = source, env
		return RunBuild(build)
	})
}
