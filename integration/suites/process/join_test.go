//go:build integration

package process

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/integration/internal/harness"
)

func notJoined(p *harness.Place, t *testing.T, token string, code int, words ...string) {
	t.Helper()
	said := p.NotStarted(t, p.JoinFile(t, token), code, words...)
	if parsed, err := node.ParseToken(token); err == nil && strings.Contains(said, parsed.Secret) {
		t.Errorf("it said the token's secret: %s", said)
	}
}

// TestStartJoinTokens tries to join with tokens that do not fit, as a member and as an agent.
func TestStartJoinTokens(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	foreign := harness.NewPlace(t, "ca-1", "") // another cluster of the same trust domain's name
	foreign.MustCreateCA(t, w.Ctx, "")
	create := func(args ...string) string { return w.MustAdmin(append([]string{"token", "create"}, args...)...) }

	t.Run("used", func(t *testing.T) {
		token := create("--agent")
		harness.NewPlace(t, "", "").AgentStarts(t, w.Ctx, token).Stop()
		harness.NewPlace(t, "", "").AgentRefused(t, token, nil, harness.ExitFailure,
			"was already used at", "Create a new token")
		// A name conflict does not spend the token. TestStartJoinBrokenOff covers the error for a spent token.
		p := harness.NewPlace(t, "ca-1", "")
		token = create("--server")
		for range 2 {
			notJoined(p, t, token, harness.ExitFailure, `member "ca-1"`, "Choose another name")
		}
	})
	t.Run("expired", func(t *testing.T) {
		server, agent := create("--server", "--ttl", "1s"), create("--agent", "--ttl", "1s")
		<-time.After(2 * time.Second) // times are whole seconds in the token's record
		notJoined(harness.NewPlace(t, "ca-2", ""), t, server, harness.ExitDenied, "expired at", "Create a new token")
		harness.NewPlace(t, "", "").AgentRefused(t, agent, nil, harness.ExitDenied, "expired at", "Create a new token")
	})
	t.Run("for the wrong purpose", func(t *testing.T) {
		server, agent := create("--server"), create("--agent")
		notJoined(harness.NewPlace(t, "ca-2", ""), t, agent, harness.ExitUsage, "is for an agent",
			"countersign token create --server")
		harness.NewPlace(t, "", "").AgentRefused(t, server, nil, harness.ExitUsage, "is for a server",
			"countersign token create --agent")
		// Editing the token's purpose does not help: the cluster has its own record, and does not spend the token.
		notJoined(harness.NewPlace(t, "ca-2", ""), t, edited(t, agent, func(k *node.Token) { k.Purpose = "server" }),
			harness.ExitDenied, "was created with --agent. Create a token with --server instead")
		harness.NewPlace(t, "", "").AgentStarts(t, w.Ctx, agent).Stop()
	})
	t.Run("of another cluster", func(t *testing.T) {
		other := func(purpose string) string {
			out, err := foreign.Member.Admin(w.Ctx, harness.Bin, "token", "create", purpose)
			if err != nil {
				t.Fatal(err)
			}
			return edited(t, out, func(k *node.Token) { k.Addresses = []string{w.Members[0].Address} })
		}
		notJoined(harness.NewPlace(t, "ca-2", ""), t, other("--server"), harness.ExitDenied, "CA pin",
			"not a member of the cluster that created the join token")
		// An agent keeps retrying, because the address may later lead to the right cluster. It says why it is not
		// ready.
		p := harness.NewPlace(t, "", "")
		var out bytes.Buffer
		proc, err := p.Cluster.Start("agent", nil, &out, filepath.Join(harness.Bin, "countersign-agent"), "run",
			"-c", p.AgentFile(t, other("--agent"), nil))
		if err != nil {
			t.Fatal(err)
		}
		w.Eventually("the agent says that the pin is wrong", func() error {
			if code, why, err := harness.Readiness(w.Ctx, p.Health); code != http.StatusServiceUnavailable ||
				!strings.Contains(why, "pin") {
				return fmt.Errorf("%d %s %v", code, why, err)
			}
			return nil
		})
		if proc.Stop(); proc.Code() != 0 {
			t.Errorf("stopped: exit code %d: %s", proc.Code(), out.String())
		}
	})
	t.Run("of another trust domain", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-2", "")
		p.YAML = strings.Replace(p.YAML, "trust_domain: "+harness.TrustDomain, "trust_domain: other.test", 1)
		notJoined(p, t, create("--server"), harness.ExitDenied, `trust domain "process.test", not "other.test"`)
	})
	t.Run("garbage", func(t *testing.T) {
		good := create("--server")
		for name, token := range map[string]string{
			"empty": "", "not a token": "hello", "cut": good[:len(good)-9], "changed": good[:20] + "_" + good[21:],
			"two": good + good,
		} {
			p := harness.NewPlace(t, "ca-2", "")
			notJoined(p, t, token, harness.ExitUsage, "join_token_file", "join token")
			harness.NewPlace(t, "", "").AgentRefused(t, token, nil, harness.ExitUsage, "attest.join_token_file",
				"join token")
			if t.Failed() {
				t.Fatal(name)
			}
		}
	})
	t.Run("in a file that others can read", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-2", "")
		more := p.JoinFile(t, create("--server"))
		chmod(t, filepath.Join(p.Member.Dir, "join"), 0o644)
		p.NotStarted(t, more, harness.ExitFailure, "join_token_file", "chmod 0600 ")
	})
	t.Run("no file", func(t *testing.T) {
		harness.NewPlace(t, "ca-2", "").NotStarted(t, "join_token_file: /absent\n", harness.ExitFailure,
			"join_token_file", "/absent")
	})
	t.Run("nobody there", func(t *testing.T) {
		dead := edited(t, create("--server"), func(k *node.Token) { k.Addresses = []string{harness.FreeAddress(t)} })
		notJoined(harness.NewPlace(t, "ca-2", ""), t, dead, harness.ExitUnavailable, "joining the cluster at 127.0.0.1",
			"connection refused")
	})
}

func edited(t *testing.T, token string, edit func(*node.Token)) string {
	t.Helper()
	k, err := node.ParseToken(token)
	if err != nil {
		t.Fatal(err)
	}
	edit(&k)
	out, err := node.FormatToken(k)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// TestStartJoinBrokenOff kills joining members at each step. At its next start the member either takes part, or gives
// advice that works.
func TestStartJoinBrokenOff(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	admitted := func(name string) bool {
		out, err := w.Members[0].Admin(w.Ctx, harness.Bin, "status", "-o", "json")
		return err == nil && strings.Contains(out, `"`+name+`"`)
	}
	var brokenOff int
	for i, step := range []string{"admitted", "authorities.json", "member.json"} {
		// The parent test owns the process: a joined member must keep running, or the cluster loses its quorum.
		p := harness.NewPlace(t, fmt.Sprintf("ca-%d", i+2), "")
		t.Run(step, func(t *testing.T) {
			token := w.MustAdmin("token", "create", "--server")
			p.Configure(t, p.JoinFile(t, token))
			var out bytes.Buffer
			proc, err := p.Cluster.Start(p.Name(), nil, &out, filepath.Join(harness.Bin, "countersign"), "server",
				"run", "-c", filepath.Join(p.Member.Dir, "server.yaml"))
			if err != nil {
				t.Fatal(err)
			}
			reached := func() bool {
				if step == "admitted" {
					return admitted(p.Name())
				}
				_, err := os.Stat(p.Data(step))
				return err == nil
			}
			for !reached() {
				if proc.Exited() || w.Ctx.Err() != nil {
					proc.Kill()
					t.Fatalf("the joining member never reached the step %s: %s", step, out.String())
				}
				time.Sleep(50 * time.Microsecond)
			}
			proc.Kill()
			if _, err := os.Stat(p.Data("member.json")); errors.Is(err, os.ErrNotExist) &&
				(admitted(p.Name()) || !reached()) {
				// The token is spent last: it may be good still, or not any more.
				brokenOff++
				t.Logf("after the first start: %s", out.String())
				p.Configure(t, p.JoinFile(t, token))
				if err := p.RestartMember(w.Ctx, p.Member); err == nil {
					harness.UntilVoter(t, w, p.Name())
					return
				}
				notJoined(p, t, token, harness.ExitFailure,
					"was already used at", "Create a new token")
				token = w.MustAdmin("token", "create", "--server")
			}
			p.MustStart(t, w.Ctx, p.JoinFile(t, token))
			harness.UntilVoter(t, w, p.Name())
		})
	}
	t.Logf("%d of the joins broke off between the token's end and the folder's completion", brokenOff)

	t.Run("a cluster of its own instead", func(t *testing.T) {
		// Without its token, what is left of a join must not mix with a cluster that the member then begins.
		p := harness.NewPlace(t, "ca-1", "")
		if err := os.Mkdir(p.Data(""), 0o700); err != nil {
			t.Fatal(err)
		}
		for _, f := range []string{"authorities.json", "keyring", "kek"} {
			from, err := os.ReadFile(filepath.Join(w.Members[0].Dir, "data", f))
			if err != nil {
				t.Fatal(err)
			}
			harness.WriteFile(t, p.Data(f), from)
		}
		p.MustCreateCA(t, w.Ctx, "")
		var mine, theirs struct {
			CAPin string `json:"ca_pin"`
		}
		out, err := p.Member.Admin(w.Ctx, harness.Bin, "bundle", "show", "-o", "json")
		if err != nil {
			t.Fatal(err)
		}
		harness.ParseJSON(t, out, &mine)
		harness.ParseJSON(t, w.MustAdmin("bundle", "show", "-o", "json"), &theirs)
		if mine.CAPin == "" || mine.CAPin == theirs.CAPin {
			t.Errorf("the new cluster has the pin %q, the other %q", mine.CAPin, theirs.CAPin)
		}
	})
}

func parsedToken(t *testing.T, token string) node.Token {
	t.Helper()
	k, err := node.ParseToken(token)
	if err != nil {
		t.Fatal(err)
	}
	return k
}
