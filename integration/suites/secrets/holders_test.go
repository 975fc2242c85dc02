//go:build integration

package secrets

import (
	"bufio"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// startHolder runs a program under exec until the returned function is called.
func startHolder(b *harness.Broker, flags string) (stop func(), _ *os.Process) {
	b.T.Helper()
	cmd := b.Command(b.Members[0], "exec countersign-agent exec "+flags+" -- sh -c 'echo started; read line'")
	in, _ := cmd.StdinPipe()
	out, _ := cmd.StdoutPipe()
	if err := cmd.Start(); err != nil {
		b.T.Fatal(err)
	}
	stop = func() {
		_ = in.Close()
		_ = cmd.Wait()
	}
	b.T.Cleanup(stop)
	if _, err := bufio.NewReader(out).ReadString('\n'); err != nil {
		b.T.Fatal(err)
	}
	return stop, cmd.Process
}

// wantHolders waits until every member lists these holders of shop/key. No read is recent enough to count.
func wantHolders(b *harness.Broker, want ...string) {
	b.T.Helper()
	for _, m := range b.Members {
		b.Eventually(fmt.Sprintf("%s lists the holders %q", m.Name, want), func() error {
			out, err := b.ShAt(m, "countersign secret uses shop/key --since 1ms -o json")
			if err != nil {
				return err
			}
			var answer struct {
				Holders []struct{ ID, State, Version, Place string }
			}
			harness.ParseJSON(b.T, out, &answer)
			var got []string
			for _, h := range answer.Holders {
				got = append(got, strings.Join([]string{h.State, h.Version, h.Place}, " "))
			}
			if !slices.Equal(got, want) || answer.Holders[0].ID != harness.ShopID {
				return fmt.Errorf("got %s", out)
			}
			return nil
		})
	}
}

func waitFails(b *harness.Broker, reason string) {
	b.T.Helper()
	b.Eventually("the wait fails with "+reason, func() error {
		_, err := b.ShAt(b.Members[0], "countersign secret uses shop/key --wait 0")
		if err == nil {
			b.T.Fatalf("the wait succeeded, want it to fail with %q", reason)
		}
		if !regexp.MustCompile(`(?s)exit status 1: .*` + reason).MatchString(err.Error()) {
			return err
		}
		return nil
	})
}

// TestRotationWaitsForHolders rotates a key that one program has in its environment, while every process restarts.
func TestRotationWaitsForHolders(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 3, "")
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	b.Allow("shop/", "read")
	b.Put("shop/key")
	stopStale, _ := startHolder(b, "--secret shop/key=KEY")
	startHolder(b, "--secret-file shop/key=KEY")
	wantHolders(b, "current 1 environment", "current 1 file")

	for command, want := range map[string]string{
		"identity list --expires-within 48h": harness.ShopID + ` +in use +\d+ +- +20\d\d-`,
		"identity show " + harness.ShopID:    `Held by: .*unix:uid:\d+.* on agent .*, until 20\d\d-`,
	} {
		if out := b.Sh("countersign %s", command); !regexp.MustCompile(want).MatchString(out) {
			t.Errorf("%s printed %q, want %s", command, out, want)
		}
	}
	if out := b.Sh("countersign identity list --expires-within 1s"); strings.Contains(out, harness.ShopID) {
		t.Errorf("a new SVID is listed as about to expire: %s", out)
	}

	b.Put("shop/key")
	waitFails(b, "an old version")
	wantHolders(b, "old 1 environment", "current 2 file")

	b.A.Stop()
	wantHolders(b, "silent 1 environment", "silent 2 file")
	waitFails(b, "is not connected")

	for _, m := range b.Members { // only the audit log now knows of the agent
		m.Stop()
		must(b.RestartMember(b.Ctx, m))
	}
	waitFails(b, "is not connected")

	must(b.RestartAgent(b.Ctx, b.A))
	waitFails(b, "an old version")
	wantHolders(b, "old 1 environment", "current 2 file")

	stopStale()
	startHolder(b, "--secret shop/key=KEY")
	b.Sh("countersign secret uses shop/key --wait 2m")

	b.Members[2].Stop()
	waitFails(b, "member "+b.Members[2].Name)
}

// TestRotationWaitsForJobs rotates a key that programs without an agent have in their environment.
func TestRotationWaitsForJobs(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "")
	token, err := b.Iss.Pod("shop", "web", "node-9")
	if err != nil {
		t.Fatal(err)
	}
	var bundle struct {
		Pin string `json:"ca_pin"`
	}
	harness.ParseJSON(t, b.MustAdmin("bundle", "show", "-o", "json"), &bundle)
	flags := fmt.Sprintf("--direct --server %s --ca-pin %s --token-path %s --secret shop/key=KEY",
		b.Members[0].Address, bundle.Pin, token)
	b.Allow("shop/", "read")
	b.Put("shop/key")

	finish, _ := startHolder(b, flags)
	wantHolders(b, "current 1 environment")
	b.Put("shop/key")
	waitFails(b, "an old version")
	finish()
	b.Sh("countersign secret uses shop/key --wait 0")

	// The end of another job with the same token says nothing about the one that was killed.
	_, killed := startHolder(b, flags)
	wantHolders(b, "current 2 environment")
	b.Put("shop/key")
	finish, _ = startHolder(b, flags)
	wantHolders(b, "old 2 environment", "current 3 environment")
	if err := killed.Kill(); err != nil {
		t.Fatal(err)
	}
	finish()
	waitFails(b, `sidecar pod:\S+/shop/\S+ has been disconnected`)

	// Once the sidecar is older than the period, only a wait that has begun before then still counts it.
	_, err = b.ShAt(b.Members[0], "countersign secret uses shop/key --since 25s --wait 35s")
	if err == nil || !strings.Contains(err.Error(), "Stopped waiting after") {
		t.Fatalf("a wait that is longer than its period: %v, want it to run out", err)
	}
	waitFails(b, "has been disconnected")
	b.Sh("countersign secret uses shop/key --since 25s --wait 0")
}

// TestRotationFailsForAProgramThatReadOnce rotates a key that a service has read at its start.
func TestRotationFailsForAProgramThatReadOnce(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "")
	b.Allow("shop/", "read")
	b.Put("shop/key")
	b.Sh("countersign-agent secret get shop/key")
	b.Sh("countersign secret uses shop/key --wait 1m")

	b.Put("shop/key")
	waitFails(b, "has read an old version")
	startHolder(b, "--secret-file shop/key=KEY")
	wantHolders(b, "current 2 file")
	waitFails(b, "has read an old version")
	b.Sh("countersign secret uses shop/key --wait 1m --ignore-unknown")
}
