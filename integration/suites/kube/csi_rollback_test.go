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
// nothing can be renamed from one to the other. The arguments are the node's /run, the directories and the program.
const inPod = `#!/bin/sh
exec unshare --mount --propagation unchanged sh -ec '
  mount --make-private "$(findmnt -fno TARGET -T /run)"
  mount -t tmpfs -o mode=755 none /run
  for dir in %[2]s; do
    mkdir -p %[1]s/$dir /run/$dir
    mount --bind %[1]s/$dir /run/$dir
  done
  exec %[3]s "$@"' agent "$@"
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

	script := func(programs, dirs string) string {
		bin := t.TempDir()
		text := fmt.Sprintf(inPod, n.run(""), dirs, filepath.Join(programs, "countersign-agent"))
		n.must(os.WriteFile(filepath.Join(bin, "countersign-agent"), []byte(text), 0o700))
		return bin
	}
	n.last, n.today = script(released, "countersign"), script(harness.Bin, "countersign countersign-agent")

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

// keepFormerPaths takes the step of the upgrade notes.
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
	running := runningPod{p, &container}
	n.startContainer(running)
	return running
}

func (n *upgradedNode) startContainer(p runningPod) {
	n.T.Helper()
	n.must(unix.Mount(p.volume.req.TargetPath, p.container.req.TargetPath, "", unix.MS_BIND, ""))
	n.must(unix.Mount("", p.container.req.TargetPath, "", unix.MS_PRIVATE, ""))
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
// step of the upgrade notes. Every agent ends by a crash.
func TestCSIUpgradeAndRollback(t *testing.T) {
	n := newUpgradedNode(t)
	n.crashInto(n.last)
	before := n.startPod("before")

	t.Log("The upgrade needs no call of the kubelet, and leaves only the running pod's volume behind.")
	n.crashInto(n.today)
	before.container.wantEverythingNew("upgraded")
	after := n.startPod("after")
	n.wantOnlyVolumesExposed(1)
	n.crashInto(n.today)
	before.container.wantID()
	after.container.wantID()

	t.Log("After a rollback, the older pod goes on once the kubelet has sent a token. The newer one must restart.")
	n.crashInto(n.last)
	n.must(before.volume.publish())
	n.must(after.volume.publish())
	before.container.wantEverythingNew("rolled-back")
	if err := after.container.jwt("stale"); err == nil {
		t.Error("the newer pod's container is still served, so the upgrade notes ask for a needless restart")
	}
	n.must(unix.Unmount(after.container.req.TargetPath, unix.MNT_DETACH))
	n.startContainer(after)
	after.container.wantID()

	t.Log("The second upgrade keeps both, and their end empties the socket's directory.")
	n.crashInto(n.today)
	n.wantOnlyVolumesExposed(2)
	for _, p := range []runningPod{before, after} {
		n.must(p.container.jwt("upgraded-again"))
		n.must(p.volume.unpublish())
	}
	n.wantOnlyVolumesExposed(0)
	n.crashInto(n.today)
	if files := n.exposed(); len(files) > 0 {
		t.Errorf("the socket's directory still has %v, want nothing", files)
	}
}

// TestCSIRollbackWithFormerPaths shows that the step of the upgrade notes keeps every pod running through a rollback,
// and that the pods also outlast the removal of the settings.
func TestCSIRollbackWithFormerPaths(t *testing.T) {
	n := newUpgradedNode(t)
	defaults := n.settings
	n.keepFormerPaths()
	n.crashInto(n.last)
	pods := []runningPod{n.startPod("before")}
	n.crashInto(n.today)
	pods = append(pods, n.startPod("after"))

	n.crashInto(n.last)
	for _, p := range pods {
		p.container.wantEverythingNew("rolled-back-" + p.volume.ServiceAccount)
	}

	n.settings = defaults
	n.crashInto(n.today)
	n.wantOnlyVolumesExposed(len(pods))
	pods = append(pods, n.startPod("private"))

	t.Log("The step can also be taken after the upgrade, without harm to the pods that have started since.")
	n.keepFormerPaths()
	n.crashInto(n.today)
	for _, p := range pods {
		n.must(p.container.jwt("former-paths-again"))
	}
}
