//go:build integration

package kube

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/integration/internal/harness"
)

// inPod runs an agent with its own /run. As in the chart, each directory of the node is a separate mount there, so
// nothing can be renamed from one to the other. The arguments are the node's /run and the program.
const inPod = `#!/bin/sh
exec unshare --mount --propagation unchanged sh -ec '
  mount --make-private "$(findmnt -fno TARGET -T /run)"
  mount -t tmpfs -o mode=755 none /run
  for dir in countersign countersign-agent; do
    mkdir -p %[1]s/$dir /run/$dir
    mount --bind %[1]s/$dir /run/$dir
  done
  exec %[2]s "$@"' agent "$@"
`

// upgradedNode is a node whose agent has the default paths, and changes between this release and the last.
type upgradedNode struct {
	*csiNode
	last, today string // the directories of the scripts that start the agents
	settings    string
}

func newUpgradedNode(t *testing.T) *upgradedNode {
	t.Helper()
	harness.NeedPrograms(t, "unshare", "findmnt")
	released := harness.BuildRelease(t, harness.LastCommit)
	n := &upgradedNode{csiNode: newCSINode(t)}
	n.shareQueue()
	n.KeyIsOnRecord(n.agent)
	n.agent.Stop()

	// The agent's mounts must reach the test, as those of a container with Bidirectional propagation reach the node.
	n.must(unix.Mount(n.kubelet(""), n.kubelet(""), "", unix.MS_BIND, ""))
	n.must(unix.Mount("", n.kubelet(""), "", unix.MS_SHARED, ""))

	script := func(programs string) string {
		bin := t.TempDir()
		text := fmt.Sprintf(inPod, n.run(""), filepath.Join(programs, "countersign-agent"))
		n.must(os.WriteFile(filepath.Join(bin, "countersign-agent"), []byte(text), 0o700))
		return bin
	}
	n.last, n.today = script(released), script(harness.Bin)

	settings := harness.TextOf(t, filepath.Join(n.agent.Dir, "agent.yaml"))
	n.settings = regexp.MustCompile(`(?m)^(state_dir|  dir): .*\n`).ReplaceAllString(settings, "")
	return n
}

func (n *upgradedNode) must(err error) {
	n.T.Helper()
	if err != nil {
		n.T.Fatalf("the step failed: %v", err)
	}
}

// run returns a path below the node's /run.
func (n *upgradedNode) run(path string) string { return filepath.Join(n.dir, "run", path) }

// keepFormerPaths names the former defaults in the settings.
func (n *upgradedNode) keepFormerPaths() {
	n.settings = strings.Replace(n.settings, "csi:\n",
		"state_dir: /run/countersign/agent\ncsi:\n  dir: /run/countersign/csi\n", 1)
}

// crashInto kills the agent, and starts that of a release.
func (n *upgradedNode) crashInto(release string) {
	n.T.Helper()
	n.agent.Process.Kill()
	n.must(os.WriteFile(filepath.Join(n.agent.Dir, "agent.yaml"), []byte(n.settings), 0o600))

	programs := n.Bin
	n.Bin = release
	defer func() { n.Bin = programs }()
	n.starting(func() error { return n.RestartAgent(n.Ctx, n.agent) })
}

// runningPod is a pod, and the view of its container, which keeps the mount that it had when it started.
type runningPod struct{ volume, container *csiPod }

func (n *upgradedNode) startPod(account string) runningPod {
	n.T.Helper()
	p := n.pod(account, "files", "true", "secrets", "shop/queue=queue")
	n.must(p.publish())

	inside := filepath.Join(n.dir, "container-"+account)
	n.must(os.Mkdir(inside, 0o755))
	container := *p
	container.req = &csispec.NodePublishVolumeRequest{TargetPath: inside}
	n.must(unix.Mount(p.req.TargetPath, inside, "", unix.MS_BIND, ""))
	n.must(unix.Mount("", inside, "", unix.MS_PRIVATE, ""))
	return runningPod{p, &container}
}

// wantServed waits until the pod gets a new JWT-SVID. The test's SVIDs last only seconds, so a slow restart can outlast
// them. The agent then answers Unavailable until it has renewed them.
func (n *upgradedNode) wantServed(p runningPod, audience string) {
	n.T.Helper()
	n.Eventually("a JWT-SVID for "+audience, func() error { return p.container.jwt(audience) })
}

// exposed lists the files and links that a container sees if it mounts the socket's directory.
func (n *upgradedNode) exposed() (files []string) {
	n.T.Helper()
	n.must(fs.WalkDir(os.DirFS(n.run("countersign")), ".", func(path string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			files = append(files, path)
		}
		return err
	}))
	return files
}

// wantOnlyVolumesExposed checks that the socket's directory has nothing but so many volumes with their records.
func (n *upgradedNode) wantOnlyVolumesExposed(want int) {
	n.T.Helper()
	files := n.exposed()
	records := slices.DeleteFunc(slices.Clone(files), func(f string) bool {
		return !strings.HasPrefix(f, "csi/records/")
	})
	rest := slices.DeleteFunc(files, regexp.MustCompile(`^csi/(lock$|records/|volumes/)`).MatchString)
	if len(records) != want || len(rest) > 0 {
		n.T.Errorf("the socket's directory has the volumes %v and the files %v, want %d volumes and no other file",
			records, rest, want)
	}
}

// TestCSIUpgradeAndRollback takes running pods from the last release to this one, back, and forward again, without a
// call of the kubelet. Every agent ends by a crash.
func TestCSIUpgradeAndRollback(t *testing.T) {
	n := newUpgradedNode(t)
	n.crashInto(n.last)
	before := n.startPod("before")

	n.crashInto(n.today)
	before.container.wantEverythingNew("upgraded")
	pods := []runningPod{before, n.startPod("after")}

	n.crashInto(n.last)
	for _, p := range pods {
		p.container.wantEverythingNew("rolled-back-" + p.volume.ServiceAccount)
	}

	n.crashInto(n.today)
	for _, p := range pods {
		n.wantServed(p, "upgraded-again")
	}
	n.wantOnlyVolumesExposed(0)
}

// TestCSIUpgradeWithFormerPaths shows that settings with the former defaults keep working, and that running pods
// outlast both their removal and their return.
func TestCSIUpgradeWithFormerPaths(t *testing.T) {
	n := newUpgradedNode(t)
	defaults := n.settings
	n.keepFormerPaths()
	n.crashInto(n.last)
	pods := []runningPod{n.startPod("before")}
	n.crashInto(n.today)
	pods[0].container.wantEverythingNew("upgraded")
	pods = append(pods, n.startPod("after"))

	t.Log("Without the settings, only the volumes of the running pods stay in the socket's directory.")
	n.settings = defaults
	n.crashInto(n.today)
	n.wantOnlyVolumesExposed(len(pods))
	pods = append(pods, n.startPod("private"))

	t.Log("The settings can return, without harm to the pods that have started since.")
	n.keepFormerPaths()
	n.crashInto(n.today)
	for _, p := range pods {
		n.wantServed(p, "former-paths-again")
	}

	t.Log("The end of the pods empties the socket's directory.")
	n.settings = defaults
	n.crashInto(n.today)
	for _, p := range pods {
		n.wantServed(p, "defaults-again")
		n.must(p.volume.unpublish())
	}
	n.crashInto(n.today)
	if files := n.exposed(); len(files) > 0 {
		t.Errorf("the socket's directory still has %v, want nothing", files)
	}
}
