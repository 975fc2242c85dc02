//go:build integration

package process

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

func TestSupplementaryGroups(t *testing.T) {
	t.Parallel()
	harness.NeedRoot(t)
	w := harness.NewWorld(t, 1, "")
	w.AgentYAML = "workload: {supplementary_groups: true}\n"
	group, err := user.LookupGroupId("1")
	if err != nil {
		t.Fatal(err)
	}
	for id, sel := range map[string]string{"named": "group:" + group.Name, "numbered": "gid:54321"} {
		w.CreateEntry("-s", "agent:kind:join_token", "-s", "unix:supplementary_"+sel,
			"--id", "spiffe://"+harness.TrustDomain+"/"+id)
	}
	a := w.Agent()
	for want, groups := range map[string][]uint32{"/named": {1, 9}, "/numbered": {54321}, "no entry matches": {9}} {
		w.Eventually(fmt.Sprint("a process in the groups ", groups, " gets ", want), func() error {
			fetch := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"), "fetch", "x509",
				"--endpoint", a.Endpoint())
			fetch.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Groups: groups}}
			if out, err := fetch.CombinedOutput(); !strings.Contains(string(out), want) {
				return fmt.Errorf("%v: %s", err, out)
			}
			return nil
		})
	}
}

// listenAs returns a listener whose clients see it as that user's. The kernel notes the user at listen(2).
func listenAs(t *testing.T, uid uintptr, path string) net.Listener {
	t.Helper()
	fd, err := syscall.Socket(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	file := os.NewFile(uintptr(fd), path)
	defer file.Close()
	listening := make(chan error)
	go func() {
		runtime.LockOSThread() // only this thread changes its user
		defer runtime.UnlockOSThread()
		err := syscall.Bind(fd, &syscall.SockaddrUnix{Name: path})
		if _, _, errno := syscall.RawSyscall(syscall.SYS_SETRESUID, uid, uid, 0); errno != 0 {
			err = errno
		}
		err = errors.Join(err, syscall.Listen(fd, 8))
		syscall.RawSyscall(syscall.SYS_SETRESUID, 0, 0, 0)
		listening <- err
	}()
	err = <-listening
	l, errListener := net.FileListener(file)
	if err := errors.Join(err, errListener); err != nil {
		t.Fatal(err)
	}
	return l
}

// podmanConf suits machines whose cgroups are of version 1 or hybrid, and whose root cannot raise limits.
const podmanConf = `[containers]
netns = "none"
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
log_driver = "none"
[network]
network_config_dir = "%[2]s/net"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
runtime = "runc"
conmon_path = ["%[1]s/usr/bin/conmon"]
tmp_dir = "%[2]s/tmp"
[engine.runtimes]
runc = ["%[1]s/usr/sbin/runc"]
`

// TestPodman runs docs/identities/containers.md with a Podman of its own, and then containers that must get nothing.
func TestPodman(t *testing.T) {
	harness.Slow(t, "podman")
	harness.NeedRoot(t)
	harness.TypesManual(t)
	programs, err := harness.BuildStatic()
	if err != nil {
		t.Fatal(err)
	}
	w := harness.NewWorldOf(t, harness.Bin, 1, "", func(c *cluster.Cluster) { c.TrustDomain = "example.org" })
	dir, tool := filepath.Join(w.Dir, "podman"), cluster.Tool("podman")
	engine := filepath.Join(dir, "api.sock")
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, filepath.Join(dir, "containers.conf"), fmt.Appendf(nil, podmanConf, tool, dir))
	if err := os.WriteFile(filepath.Join(dir, "podman"), fmt.Appendf(nil, "#!/bin/sh\n"+
		"CONTAINERS_CONF=%[2]s/containers.conf exec %[1]s/usr/bin/podman --root %[2]s/root --runroot %[2]s/run "+
		"--storage-driver vfs \"$@\"\n", tool, dir), 0o700); err != nil {
		t.Fatal(err)
	}
	shell := &harness.Terminal{T: t, Ctx: w.Ctx, Dir: dir, Env: []string{
		"PATH=" + dir + ":" + harness.Bin + ":" + os.Getenv("PATH"), "COUNTERSIGN_ADMIN_SOCKET=" + w.Members[0].Socket,
	}}
	shell.Enter = func(f func() error) error { return f() }
	t.Cleanup(func() { shell.Run("podman rm --all --force --time 0") })
	harness.WriteFile(t, filepath.Join(dir, "policy.json"), []byte(`{"default": [{"type": "insecureAcceptAnything"}]}`))
	shell.OK("tar -C " + programs + " -cf image.tar countersign-agent pod")
	const image, labelled = "registry.example.org/web:1", "registry.example.org/labelled:1"
	importAs := `podman import -q --signature-policy policy.json -c 'CMD ["/countersign-agent", "fetch", "x509"]' `
	shell.OK(importAs + "image.tar " + image)
	shell.OK(importAs + "-c 'LABEL app=web' image.tar " + labelled)
	service, err := w.Start("podman", nil, nil, filepath.Join(dir, "podman"), "system", "service", "--time=0",
		"unix://"+engine)
	if err != nil {
		t.Fatal(err)
	}
	w.Eventually("Podman serves", func() error { _, err := os.Stat(engine); return err })

	w.AgentYAML = "workload: {supplementary_groups: true, docker: {socket: " + engine + ", labels: [app]}}\n"
	w.AgentTokenFlags = []string{"--label", "role=web"}
	a, err := w.StartAgent(w.Ctx, "")
	if err != nil {
		t.Fatal(err)
	}
	for _, l := range harness.DutyLines(t) {
		shell.OK(l.Text)
	}
	page, err := os.ReadFile("../docs/identities/containers.md")
	if err != nil {
		t.Fatal(err)
	}
	_, documented, _ := strings.Cut(string(page), "\n    podman run ")
	documented, _, _ = strings.Cut(documented, "\n")
	out := shell.OK("podman run " + strings.ReplaceAll(documented, "-v /run/countersign:", "-v "+a.Dir+":"))
	if !strings.Contains(out, "spiffe://example.org/web") {
		t.Fatalf("the documented container got %q", out)
	}

	refuses := func(line, says string) {
		t.Helper()
		if _, stderr, err := shell.Run(line); err == nil || !strings.Contains(stderr, says) {
			t.Errorf("%s: %v: %s; want a refusal with %q", line, err, stderr, says)
		}
	}
	run := "podman run --rm -v " + a.Dir + ":/run/countersign:ro "
	w.CreateEntry("-s", "agent:kind:join_token", "-s", "unix:supplementary_gid:54321",
		"--id", "spiffe://example.org/host-group")
	refuses(run+"--group-add 54321 "+image, "no entry matches")
	refuses(run+"--label app=db "+image, "docker:label:app:db")
	refuses(run+"--label app=web "+labelled, "docker:image_id:"+labelled)
	// An image's author cannot choose a label, even if no entry names an image.
	w.CreateEntry("-s", "agent:kind:join_token", "-s", "docker:label:app:web", "--id", "spiffe://example.org/any-web")
	refuses(run+labelled, "no entry matches")
	w.Eventually("the refusal is on record", func() error {
		if out := w.MustAdmin("audit", "query", "-o", "json"); !strings.Contains(out, `"docker:image_id:`+labelled) {
			return fmt.Errorf("the log has %s", out)
		}
		return nil
	})
	digest := strings.TrimSpace(shell.OK("podman image inspect --format {{.Id}} " + labelled))
	w.CreateEntry("-s", "agent:kind:join_token", "-s", "docker:image_config_digest:sha256:"+digest,
		"--id", "spiffe://example.org/by-digest")
	w.Eventually("the entry reaches the agent", func() (err error) {
		out, _, err = shell.Run(run + labelled)
		return err
	})
	if !strings.Contains(out, "/by-digest") || strings.Contains(out, "/any-web") {
		t.Errorf("by its image's digest a container got %q", out)
	}

	// A process that exec starts is in the container. A host process in a cgroup of the same name is not.
	id := strings.TrimSpace(shell.OK(run + "-d --label app=web " + image + " /pod pause"))
	if out := shell.OK("podman exec " + id + " /countersign-agent fetch x509"); !strings.Contains(out, "/web") {
		t.Errorf("a process of podman exec got %q", out)
	}
	hierarchy := "/sys/fs/cgroup"
	if _, err := os.Stat(hierarchy + "/pids/cgroup.procs"); err == nil { // version 1
		hierarchy += "/pids"
	}
	outer := filepath.Join(hierarchy, "cs-it-"+strconv.Itoa(os.Getpid())+"-podman")
	lookalike := filepath.Join(outer, "libpod-"+id)
	t.Cleanup(func() { os.Remove(lookalike); os.Remove(outer) })
	refuses("mkdir -p "+lookalike+" && echo $$ >"+lookalike+"/cgroup.procs && "+
		"countersign-agent fetch x509 --endpoint "+a.Endpoint(), "does not belong to that container")
	w.Eventually("the agent logs the refusal", func() error {
		log, err := os.ReadFile(filepath.Join(a.Dir, "log"))
		if !strings.Contains(string(log), "does not belong to that container") {
			return fmt.Errorf("%v: %s", err, log)
		}
		return nil
	})

	// An engine that an ordinary user serves is not believed, even if it passes on Podman's true answers.
	usersEngine := filepath.Join(dir, "user.sock")
	relay := &http.Server{Handler: &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(&url.URL{Scheme: "http", Host: "podman"}) },
		Transport: &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
			return net.Dial("unix", engine)
		}},
	}}
	go relay.Serve(listenAs(t, 1000, usersEngine))
	defer relay.Close()
	w.AgentYAML = "workload: {docker: {socket: " + usersEngine + ", labels: [app]}}\n"
	second, err := w.StartAgent(w.Ctx, "")
	if err != nil {
		t.Fatal(err)
	}
	refuses(strings.Replace(run, a.Dir, second.Dir, 1)+"--label app=web "+image+
		" /countersign-agent fetch x509 --timeout 3s", "served by user 1000")

	// Without the engine, a known container keeps its identity, and a new one is told why it has none.
	service.Kill()
	shell.OK("podman exec " + id + " /countersign-agent fetch x509")
	refuses(run+"--label app=web "+image+" /countersign-agent fetch x509 --timeout 3s", "workload.docker.socket")
}
