//go:build integration

package integration

import (
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
)

// TestSecrets uses secrets on three members and an agent. No value appears in their files, on their wires or in their
// metrics.
func TestSecrets(t *testing.T) {
	t.Parallel()
	network, err := cluster.NewNet(int(nets.Add(1)))
	if err != nil {
		t.Skipf("no network namespaces here: %v", err)
	}
	t.Cleanup(network.Close)
	b := newBroker(t, bin, 3, "", func(c *cluster.Cluster) { c.Net = network })
	var wire lockedBuffer
	for _, m := range b.Members {
		tap, err := network.Tap(m.Name)
		if err != nil {
			t.Fatal(err)
		}
		defer tap.Close()
		go func() { _, _ = io.CopyBuffer(&wire, struct{ io.Reader }{tap}, make([]byte, 1<<17)) }()
	}
	for _, step := range []struct {
		name string
		run  func(*broker)
	}{
		{"as typed", secretsAsTyped}, {"versions", secretVersions}, {"expiry", secretExpiry}, {"deny", secretDenied},
		{"uses", secretUses}, {"two writers", secretWriters}, {"transit", secretTransit}, {"import", secretImport},
		{"guarded", secretGuarded}, {"identity ends", secretIdentityEnds},
	} {
		t.Run(step.name, func(t *testing.T) {
			defer b.in(t)()
			step.run(b)
		})
	}

	noCore := regexp.MustCompile(`Max core file size +0 +0 `)
	for _, p := range []*cluster.Process{b.a.Process, b.Members[0].Process} {
		if limits, err := os.ReadFile(fmt.Sprintf("/proc/%d/limits", p.PID())); !noCore.Match(limits) {
			t.Errorf("%s may dump core: %v\n%s", p.Name, err, limits)
		}
	}
	// The metrics travel in the clear. That puts them into the search, and shows that the taps see text.
	for _, m := range b.Members {
		b.sh("curl -sSf --noproxy '*' http://%s/metrics", m.Health)
	}
	b.noPlaintext("the agent's metrics", []byte(b.sh("curl -sSf --noproxy '*' http://%s/metrics", b.a.Health)))
	b.eventually("the taps see the metrics", func() error {
		if !strings.Contains(wire.String(), "countersign_entries") {
			return errors.New("they do not")
		}
		return nil
	})
	b.noPlaintext("the members' traffic", []byte(wire.String()))
	for _, before := range []string{"", "x", "xy"} {
		if b.leak([]byte(base64.StdEncoding.EncodeToString([]byte(before+b.values[0]+"z")))) == "" {
			t.Error("the search misses a value in base64")
		}
	}
}

func secretsAsTyped(b *broker) {
	const get = "countersign-agent secret get shop/db-password"
	const run = "countersign-agent exec --secret shop/db-password=DB_PASSWORD -- ./app"
	app := []byte("#!/bin/sh\nprintf 'app has %s' \"$DB_PASSWORD\"\n")
	if err := os.WriteFile(filepath.Join(b.home, "app"), app, 0o700); err != nil {
		b.t.Fatal(err)
	}
	b.sh("printf s3cret | countersign secret put shop/db-password --ttl 720h")
	b.refused(get, "polic")
	b.refused(run, "polic")
	// A refusal does not say whether the secret exists.
	_, there := b.get("shop/db-password")
	_, missing := b.get("shop/no-password")
	if a, b2 := withoutRequestID(there), withoutRequestID(missing); strings.ReplaceAll(a, "/db-", "/no-") != b2 {
		b.t.Errorf("the refusals differ:\n%s\n%s", a, b2)
	}
	b.sh("countersign secret policy set shop/ --id 'spiffe://example.org/ns/shop/*' --can read")
	b.reads("shop/db-password", "s3cret")
	if got := b.sh(get); got != "s3cret" {
		b.t.Errorf("%s: %q", get, got)
	}
	if got := b.sh(run); got != "app has s3cret" {
		b.t.Errorf("%s: %q", run, got)
	}
	b.put("shopping/list")
	b.refused("countersign-agent secret get shopping/list", "polic")
	b.refused("countersign-agent secret get shop/../shopping/list", "name")
	b.refused("printf x | countersign-agent secret put shop/db-password", "polic")
}

func withoutRequestID(err error) string {
	return regexp.MustCompile(`request ID \S+`).ReplaceAllString(fmt.Sprint(err), "")
}

// holds waits until a file has a value, or with "" until it is gone.
func (b *broker) holds(file, want string) {
	b.t.Helper()
	b.eventually(file+" follows", func() error {
		got, err := os.ReadFile(file)
		if want == "" && os.IsNotExist(err) || want != "" && string(got) == want {
			return nil
		}
		return fmt.Errorf("it has %q, want %q: %v", got, want, err)
	})
}

func secretVersions(b *broker) {
	first := b.put("shop/key")
	until := b.follow("shop/key")
	until(first)
	cmd := b.command(b.Members[0],
		`exec countersign-agent exec --secret-file shop/key=KEY -- sh -c 'echo "$KEY" >where; exec sleep 600'`)
	var said lockedBuffer
	cmd.Stderr = &said
	if err := cmd.Start(); err != nil {
		b.t.Fatal(err)
	}
	stop := sync.OnceFunc(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		_ = cmd.Wait()
	})
	defer stop()
	var file string
	b.eventually("the program runs", func() error {
		where, err := os.ReadFile(filepath.Join(b.home, "where"))
		if file = strings.TrimSpace(string(where)); file == "" {
			return fmt.Errorf("%v: %s", err, said.String())
		}
		return nil
	})
	b.holds(file, first)
	second := b.put("shop/key")
	until(second)
	b.holds(file, second)
	if got := b.sh("countersign-agent secret get shop/key --version 1"); got != first {
		b.t.Errorf("version 1 is %q", got)
	}
	b.sh("countersign secret destroy shop/key --confirm shop/key")
	until("")
	b.holds(file, "")
	until(b.put("shop/key")) // version 1 again
	stop()
	b.holds(file, "")
	b.noPlaintext("the standard error of exec", []byte(said.String()))
}

func secretExpiry(b *broker) {
	until := b.follow("shop/brief")
	until("")
	until(b.put("shop/brief", "--ttl 2s"))
	if why := until(""); !strings.Contains(why, "expired") {
		b.t.Errorf("withdrawn because %q", why)
	}
	b.refused("countersign-agent secret get shop/brief", "expired")
}

func secretDenied(b *broker) {
	v := b.put("shop/admin/key")
	b.sh("countersign secret policy set shop/admin/key --id %s --can read", shopID)
	until := b.follow("shop/admin/key")
	until(v)
	b.sh("countersign secret policy set shop/admin/ --id 'spiffe://example.org/*' --deny")
	until("")
	b.refused("countersign-agent secret get shop/admin/key", "den")
	b.sh("countersign secret policy delete shop/admin/ --id 'spiffe://example.org/*'")
	until(v)
}

type secretUse struct {
	Reader string
	Count  int `json:",string"`
}

// secretUses reads at every member, and asks every member about all reads.
func secretUses(b *broker) {
	v := b.put("shop/used")
	b.reads("shop/used", v)
	for _, m := range b.Members {
		if got, err := b.shAt(m, "countersign secret get shop/used"); got != v {
			b.t.Fatalf("at %s: %q, %v", m.Name, got, err)
		}
	}
	for _, m := range b.Members {
		// A longer look would report that the logs begin later.
		out, err := b.shAt(m, fmt.Sprint("countersign secret uses shop/used -o json --since ", time.Since(b.began)))
		if err != nil {
			b.t.Fatal(err)
		}
		var got struct {
			Uses []secretUse
			Gaps []string
		}
		parseJSON(b.t, out, &got)
		reads := map[string]int{}
		for _, u := range got.Uses {
			reads[u.Reader] += u.Count
		}
		if len(got.Gaps) > 0 || reads[shopID] != 1 || reads[fmt.Sprint("uid ", os.Getuid())] != 3 {
			b.t.Errorf("%s knows of these uses: %s", m.Name, out)
		}
	}
}

// secretWriters writes at all members at once: of those that expect one version, one wins; the others all do.
func secretWriters(b *broker) {
	b.put("shop/raced")
	race := func(flags string) (won []string) {
		var values []string
		for range b.Members {
			values = append(values, b.value())
		}
		errs := make([]error, len(values))
		var wg sync.WaitGroup
		for i, m := range b.Members {
			wg.Go(func() { _, errs[i] = b.shAt(m, "printf "+values[i]+" | countersign secret put shop/raced "+flags) })
		}
		wg.Wait()
		for i, err := range errs {
			if err == nil {
				won = append(won, values[i])
			} else if !strings.Contains(err.Error(), "the newest version is 2") {
				b.t.Errorf("a loser is told: %v", err)
			}
		}
		return won
	}
	won := race("--if-version 1")
	if len(won) != 1 {
		b.t.Fatalf("%d writers made version 2", len(won))
	}
	b.reads("shop/raced", won[0])
	won = race("")
	all := b.sh("for v in 3 4 5; do countersign secret get shop/raced --version $v; done")
	if len(won) != 3 || !strings.Contains(all, won[0]) || !strings.Contains(all, won[1]) ||
		!strings.Contains(all, won[2]) {
		b.t.Errorf("versions 3 to 5 are %q, and written were %q", all, won)
	}
}

func secretTransit(b *broker) {
	b.sh("countersign transit create cards")
	v := b.value()
	b.refused("printf x | countersign-agent transit encrypt cards", "polic")
	b.allow("transit/cards", "encrypt,decrypt")
	encrypt := func(file, version string) {
		b.t.Helper()
		b.eventually("encrypting with "+version, func() error {
			_, err := b.shAt(b.Members[0], fmt.Sprintf(
				"printf %s | countersign-agent transit encrypt cards >%s && grep %s: %[2]s", v, file, version))
			return err
		})
	}
	opens := func(file string) {
		b.t.Helper()
		if got := b.sh("countersign-agent transit decrypt cards <%s", file); got != v {
			b.t.Errorf("%s is decrypted to %q", file, got)
		}
	}
	encrypt("old", "v1")
	b.sh("countersign transit rotate cards")
	encrypt("new", "v2")
	opens("old")
	b.sh("countersign transit update cards --min-version 2")
	b.eventually("the old version is refused", func() error {
		return b.isRefused("countersign-agent transit decrypt cards <old", "version")
	})
	opens("new")
	b.sh("countersign transit create releases --type ed25519")
	b.allow("transit/releases", "sign,verify,hmac")
	b.sh("head -c 65536 /dev/urandom >largest")
	b.sh("countersign-agent transit encrypt cards <largest | countersign-agent transit decrypt cards | cmp - largest")
	for _, operation := range []string{"sign", "hmac"} {
		b.eventually(operation+" is allowed", func() error {
			_, err := b.shAt(b.Members[0], "countersign-agent transit "+operation+" releases --file largest >proof")
			return err
		})
		const verify = `countersign-agent transit verify releases --proof "$(cat proof)"`
		b.sh("%s <largest | grep -x valid", verify)
		b.refused(verify+" <new", "status 1: .*not valid")
	}
	b.refused("countersign-agent transit hmac cards <new", "polic")
	// The key's material is no secret that anybody can read.
	b.allow("transit/", "read")
	b.refused("countersign-agent secret get transit/cards", "transit")
	b.refused("countersign secret get transit/cards", "transit")
}

func secretImport(b *broker) {
	v := b.value()
	writeFile(b.t, filepath.Join(b.home, "secrets.yaml"), fmt.Appendf(nil,
		"apiVersion: v1\nkind: Secret\nmetadata: {name: mail, namespace: shop}\ndata: {password: %s}\n",
		base64.StdEncoding.EncodeToString([]byte(v))))
	b.noPlaintext("the output of import", []byte(b.sh("countersign secret import -f secrets.yaml")))
	b.reads("shop/mail/password", v)

	v = b.value()
	b.sh(`echo '{"shop/kv": {"data": {"data": {"token": "%s"}, `+
		`"metadata": {"version": 3, "created_time": "2026-01-01T00:00:00Z"}}}}' | countersign secret import -f -`, v)
	b.reads("shop/kv", `{"token":"`+v+`"}`)
	if got := b.sh("countersign-agent exec --secret 'shop/kv#token=TOKEN' -- printenv TOKEN"); got != v+"\n" {
		b.t.Errorf("the field is %q", got)
	}
}

// secretGuarded: a remote operator can be any workload, but none that a guarded policy names.
func secretGuarded(b *broker) {
	const bank = "spiffe://example.org/bank/ledger"
	b.put("bank/key")
	b.sh("countersign secret policy set bank/ --id 'spiffe://example.org/bank/*' --can read --guarded")
	const alice = "spiffe://example.org/ops/alice"
	entry := b.adminEntry(b.a, alice, "operator")
	defer b.admin("entry", "delete", entry)
	remote := "env -u COUNTERSIGN_ADMIN_SOCKET countersign %s --as " + alice + " --member " + b.Members[1].Address
	b.eventually("the operator is admitted", func() error {
		_, err := b.shAt(b.Members[0], fmt.Sprintf(remote, "status"))
		return err
	})
	b.sh(remote, "jwt mint --audience a --id spiffe://example.org/other")
	b.sh(remote, "entry create -s k8s:ns:other --id spiffe://example.org/other")
	for _, line := range []string{
		"jwt mint --audience a --id " + bank,
		"entry create -s k8s:ns:mine --id " + bank,
		"entry create -s k8s:ns:mine --id 'spiffe://example.org/{k8s:sa}/ledger'",
		"secret get bank/key",
		"secret policy set bank/key --id " + alice + " --can read",
		"secret policy set bank/ --id 'spiffe://example.org/bank/*' --can read",
		"secret policy delete bank/ --id 'spiffe://example.org/bank/*'",
	} {
		b.refused(fmt.Sprintf(remote, line), "security")
	}
	// A wider policy, whoever may set it, must not open the guarded names.
	if _, err := b.shAt(b.Members[0], fmt.Sprintf(remote, "secret policy set / --can read --id "+alice)); err == nil {
		defer b.sh("countersign secret policy delete / --id %s", alice)
		b.reads("shop/after", b.put("shop/after")) // the agent's member has the policy
	}
	b.refused("countersign-agent secret get bank/key", "polic")
}

func secretIdentityEnds(b *broker) {
	v := b.put("shop/last")
	until := b.follow("shop/last")
	until(v)
	b.admin("entry", "delete", b.entry)
	until("")
	b.refused("countersign-agent secret get shop/last", "entry|identity")
}

// TestSecretsOutlive: values survive a new data key, a restart and a restore, and are read without a leader for a time.
func TestSecretsOutlive(t *testing.T) {
	t.Parallel()
	const staleness = 5 * time.Second
	kek := filepath.Join(t.TempDir(), "kek")
	writeFile(t, kek, []byte(random(16)))
	b := newBroker(t, bin, 3, fmt.Sprintf("max_staleness: %v\nbackup: {key: 'file:%s'}\n", staleness, kek))
	b.allow("shop/", "read")
	first, second := b.put("shop/key"), b.put("shop/key")
	b.sh("countersign transit create cards")
	b.allow("transit/cards", "encrypt,decrypt")
	other := b.put("shop/other")
	b.reads("shop/other", other)
	b.sh("printf %s | countersign-agent transit encrypt cards >sealed", other)
	open := func() {
		t.Helper()
		b.eventually("a member answers the agent", func() error {
			_, err := b.getVersion("shop/key", 2)
			return err
		})
		if got := b.sh("countersign secret get shop/key --version 1 && countersign-agent secret get shop/key " +
			"--version 2 && countersign-agent transit decrypt cards <sealed"); got != first+second+other {
			t.Errorf("got %q", got)
		}
	}

	b.admin("seal", "rotate")
	b.untilSeal("everything is under the new key", activeIs(2), b.Members...)
	b.eventually("the old key is dropped", func() error {
		_, err := b.Admin(b.ctx, "seal", "drop")
		return err
	})
	if s := b.sealStatus(b.Members[0]); s.Terms[0].Number == 1 && s.Terms[0].State != "dropped" {
		t.Errorf("the old key is still there: %+v", s)
	}
	open()
	file := filepath.Join(b.Dir, "backup") // where it is searched
	b.admin("backup", "save", file)
	b.put("shop/later")

	// The agent's member stays, so that the agent need not find it first.
	left := b.connectedTo()
	for _, m := range b.Members {
		if m != left {
			m.Kill()
		}
	}
	b.eventually("the member knows that nobody leads", func() error {
		if s, err := left.Status(b.ctx); err != nil || s.LeaderId != "" {
			return fmt.Errorf("%v, %v", s.GetLeaderId(), err)
		}
		return nil
	})
	if got, err := b.getVersion("shop/other", 1); got != other {
		t.Errorf("without a leader: %q, %v", got, err)
	}
	b.eventually("reads stop", func() error {
		if _, err := b.getVersion("shop/other", 1); err == nil {
			return errors.New("they go on")
		}
		return nil
	})

	left.Kill()
	for _, m := range b.Members {
		if err := b.LaunchMember(m); err != nil {
			t.Fatal(err)
		}
	}
	for _, m := range b.Members {
		if err := b.WaitReady(b.ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	open()

	for _, m := range b.Members {
		m.Kill()
		if err := os.Rename(filepath.Join(m.Dir, "data"), filepath.Join(m.Dir, "lost")); err != nil {
			t.Fatal(err)
		}
	}
	m := b.Members[0]
	if _, err := m.Admin(b.ctx, bin, "backup", "restore", file, "-c", filepath.Join(m.Dir, "server.yaml")); err != nil {
		t.Fatal(err)
	}
	if err := b.RestartMember(b.ctx, m); err != nil {
		t.Fatal(err)
	}
	open()
	b.refused("countersign secret get shop/later", "shop/later")
}

// TestSecretsOnAFullAuditDisk: no value is handed out without its record.
func TestSecretsOnAFullAuditDisk(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=4m,mode=0700"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	b := newBroker(t, bin, 1, fmt.Sprintf("audit: {file: {dir: %q, max_size: 1048576, reserve: 65536}}\n", dir))
	b.allow("shop/", "read")
	v := b.put("shop/key")
	fill(t, filepath.Join(dir, "fill"))
	delivered := 0 // until the room is used up that the log has set aside
	for ; ; delivered++ {
		if _, err := b.getVersion("shop/key", 1); err != nil {
			break
		} else if delivered > 10_000 {
			t.Fatal("a full disk stops nothing")
		}
	}
	b.refused("countersign secret get shop/key", "audit")
	if got, err := b.get("shop/key"); err == nil {
		t.Errorf("the workload got %q", got)
	}
	if err := os.Remove(filepath.Join(dir, "fill")); err != nil {
		t.Fatal(err)
	}
	b.reads("shop/key", v)
	var got struct{ Uses []secretUse }
	parseJSON(t, b.admin("secret", "uses", "shop/key", "-o", "json"), &got)
	onRecord := 0
	for _, u := range got.Uses {
		onRecord += u.Count
	}
	if onRecord <= delivered || got.Uses[0].Reader != shopID {
		t.Errorf("%d values were delivered, and on record are %+v", delivered+1, got.Uses)
	}
	b.noPlaintextBelow(dir)
}

// TestSkewSecrets: beside members or agents of the release before, secrets are refused with what to do, and nothing
// else suffers.
func TestSkewSecrets(t *testing.T) {
	t.Parallel()
	old := buildOld(t)
	b := newBroker(t, old, 2, "")
	upgrade := func(m *cluster.Member) {
		m.Stop()
		if err := b.RestartMember(b.ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	const put, get = "printf x | countersign secret put shop/key", "countersign-agent secret get shop/key"
	const policy = "countersign secret policy set shop/ --id " + shopID + " --can read"
	const tooOld = "(?i)upgrade|older|level 3"
	b.refused(put, tooOld)
	b.refused(get, tooOld)
	upgrade(b.Members[0])
	for _, line := range []string{put, policy, "countersign transit create cards"} {
		b.eventually("a refusal by the level", func() error { return b.isRefused(line, "level 3") })
	}
	b.refused(get, tooOld+"|polic")
	until := b.follow("shop/key")

	upgrade(b.Members[1])
	b.eventually("the level rises", func() error {
		_, err := b.shAt(b.Members[0], policy)
		return err
	})
	until(b.put("shop/key"))

	b.Bin = old
	b.use(b.agent())
	b.Bin = bin
	b.refused(get, tooOld)
	if _, err := b.fetch(b.a); err != nil {
		t.Errorf("the old agent gives no SVID: %v", err)
	}
}
