//go:build integration

package manual

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/task/retry"
)

// fleet has the machines of docs/install/two-machines.md and the admin's own, each with a real systemd and sshd.
type fleet struct {
	t        *testing.T
	dir      string   // the machines' /packages
	tools    []string // what each machine has besides sshd and sudo
	net      *cluster.Net
	machines map[string]*harness.Machine
}

// callAPI is the call from web-1, through both proxies.
const callAPI = "runuser -u www-data -- curl -fsS -m 30 127.0.0.1:9000/ready"

func newFleet(t *testing.T, network int, tools ...string) *fleet {
	harness.NeedRoot(t)
	built := harness.Built(t, packages("deb"))
	run, dir := packageRunner(t), t.TempDir()
	run("cp", "-a", built+"/old", built+"/new", "testdata/fleet/prepare", "../examples/ansible", dir)
	run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", dir+"/ssh-key")

	net, err := cluster.NewNet(network)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(net.Close)
	names, hosts := []string{"admin", "ca-1", "ca-2", "ca-3", "web-1", "api-1"}, "127.0.0.1 localhost\n"
	for _, name := range names {
		if err := net.Add(name); err != nil {
			t.Fatal(err)
		}
		hosts += net.IP(name) + " " + name + "\n"
	}
	harness.WriteFile(t, dir+"/hosts", []byte(hosts))
	run("chmod", "644", dir+"/hosts")

	f := &fleet{t: t, dir: dir, tools: tools, net: net, machines: map[string]*harness.Machine{}}
	for _, name := range names {
		f.build(name)
	}
	return f
}

// build boots a machine with an empty disk, in place of any earlier one with that name.
func (f *fleet) build(name string) {
	if old := f.machines[name]; old != nil {
		old.PowerOff()
	}
	f.machines[name] = harness.BootMachine(f.t, f.dir, f.net.Namespace(name))
	f.await(name, "systemctl is-active multi-user.target")

	prepare := "/packages/prepare " + name
	for _, tool := range append([]string{"sshd", "sudo"}, f.tools...) {
		prepare += fmt.Sprintf(" %q", cluster.Tool(tool))
	}
	f.run(name, prepare)
}

// copyCheckout gives the admin the files that docs/install/two-machines.md expects.
func (f *fleet) copyCheckout() {
	f.run("admin", "cp /packages/ansible/access.yaml .; "+
		"install -D /packages/old/*.deb bin/package/countersign_0_amd64.deb")
	f.typeBlocks(f.blocksOf(backupPage, "Create the key")...)
}

func (f *fleet) try(name, script string) (string, error) {
	ctx, cancel := context.WithTimeout(f.t.Context(), 10*time.Minute)
	defer cancel()

	cmd := f.machines[name].Shell(ctx, "set -o pipefail\n"+script)
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

// run returns the output of a script that must succeed.
func (f *fleet) run(name, script string) string {
	f.t.Helper()
	out, err := f.try(name, script)
	f.t.Logf("%s# %s\n%s", name, script, out)
	if err != nil {
		f.fatalf("the script failed: %v", err)
	}
	harness.NoteRun(f.t, script)
	return out
}

// prints checks that a script succeeds, with want in its output.
func (f *fleet) prints(name, script, want string) {
	f.t.Helper()
	if !strings.Contains(f.run(name, script), want) {
		f.fatalf("the output lacks %q", want)
	}
}

// fails checks that a script fails, with want in its output.
func (f *fleet) fails(name, script, want string) {
	f.t.Helper()
	out, err := f.try(name, script)
	f.t.Logf("%s# %s\n%s", name, script, out)
	if err == nil || !strings.Contains(out, want) {
		f.fatalf("got error %v, want a failure that says %q", err, want)
	}
}

// await repeats a script until it succeeds.
func (f *fleet) await(name, script string) {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), 3*time.Minute)
	defer cancel()

	for {
		out, err := f.try(name, script)
		if err == nil {
			return
		}
		if !retry.Sleep(ctx, 200*time.Millisecond) {
			f.fatalf("%s# %s still fails: %v\n%s", name, script, err, out)
		}
	}
}

func (f *fleet) fatalf(format string, args ...any) {
	f.t.Helper()
	for name := range f.machines {
		journal, _ := f.try(name, "journalctl -n 20 -o cat -u 'countersign*' -u playbook")
		f.t.Logf("the journal of %s:\n%s", name, journal)
	}
	f.t.Fatalf(format, args...)
}

// processes returns a text that changes whenever one of the units restarts on one of the machines.
func (f *fleet) processes(units string, names ...string) (all string) {
	f.t.Helper()
	for _, name := range names {
		all += f.run(name, "systemctl show -p InvocationID "+units)
	}
	return all
}

// underTraffic checks that no call fails before, during or just after a change.
func (f *fleet) underTraffic(change func()) {
	f.t.Helper()
	f.run("web-1", "rm -f calls end; systemd-run -q -d -u calls sh -c 'until [ -e end ]; do "+callAPI+
		" || echo failed; sleep 0.05; done >calls 2>&1'")
	f.await("web-1", "test -s calls")
	change()

	f.run("web-1", callAPI+"; systemctl is-active calls; touch end")
	f.await("web-1", "! systemctl is-active calls")
	if counts := f.run("web-1", "sort calls | uniq -c"); strings.Contains(counts, "failed") {
		f.fatalf("calls have failed:\n%s", counts)
	}
}
