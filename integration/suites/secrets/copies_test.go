//go:build integration

package secrets

import (
	"bufio"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	kmsv2 "k8s.io/kms/apis/v2"

	"countersign.io/countersign/integration/internal/harness"
)

// background runs a line until the test ends, and returns its output.
func background(b *harness.Broker, line string) *bufio.Reader {
	cmd := b.Command(b.Members[0], "exec "+line)
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		b.T.Fatal(err)
	}
	b.T.Cleanup(func() { _, _ = cmd.Process.Signal(syscall.SIGTERM), cmd.Wait() })
	return bufio.NewReader(out)
}

// fileOf runs a program under exec, and returns the path of its secret.
func fileOf(b *harness.Broker, selector, flags string) string {
	b.T.Helper()
	path, err := background(b, fmt.Sprintf(
		`countersign-agent exec --secret-file '%s=F' %s -- sh -c 'echo "$F"; exec sleep 600'`, selector, flags,
	)).ReadString('\n')
	if err != nil {
		b.T.Fatalf("exec with %s did not start: %v", selector, err)
	}
	return strings.TrimSpace(path)
}

// checkSays waits until the findings at every member match, or with want false, until they do not.
func checkSays(b *harness.Broker, want bool, pattern string) {
	b.T.Helper()
	for _, m := range b.Members {
		b.Eventually(fmt.Sprintf("check says %q: %t", pattern, want), func() error {
			out, err := b.ShAt(m, "countersign check -o json") // findings make it fail
			if out == "" || regexp.MustCompile(pattern).MatchString(out) != want {
				return fmt.Errorf("it says %s, %v", out, err)
			}
			return nil
		})
	}
}

// restore puts the only member back to ca.backup, and returns what the command prints.
func restore(b *harness.Broker) string {
	m := b.Members[0]
	m.Kill()
	if err := os.Rename(filepath.Join(m.Dir, "data"), filepath.Join(m.Dir, "lost")); err != nil {
		b.T.Fatal(err)
	}
	out := b.Sh("countersign backup restore ca.backup -c %s/server.yaml --key %s -o json", m.Dir, b.BackupKey())
	if err := b.RestartMember(b.Ctx, m); err != nil {
		b.T.Fatal(err)
	}
	return out
}

func TestCopiesOutliveARestore(t *testing.T) {
	t.Parallel()
	for name, restart := range map[string]bool{"the agent runs on": false, "the agent restarts": true} {
		t.Run(name, func(t *testing.T) {
			b := harness.NewBroker(t, harness.Bin, 1, "")
			b.Allow("shop/", "read")
			b.Put("shop/changed")
			b.SetBackupKey()
			b.Sh("countersign backup save ca.backup")
			values, files := map[string]string{}, map[string]string{}
			for _, name := range []string{"shop/changed", "shop/new", "shop/denied"} {
				values[name] = b.Put(name)
				files[name] = fileOf(b, name, "")
			}
			if restart {
				b.A.Kill()
			}
			restore(b)
			if restart {
				if err := b.RestartAgent(b.Ctx, b.A); err != nil {
					t.Fatal(err)
				}
			}
			for name := range files {
				checkSays(b, true, `secret `+name+`"[^}]*lost a version`)
			}
			for name, file := range files {
				holds(b, file, values[name])
			}
			holds(b, files["shop/changed"], b.Put("shop/changed"))
			b.Sh("countersign secret destroy shop/new --confirm shop/new")
			holds(b, files["shop/new"], "")
			checkSays(b, false, `secret shop/(new|changed)"`)
			b.Refused("countersign secret destroy shop/mew --confirm shop/mew", "shop/mew")
			holds(b, files["shop/denied"], values["shop/denied"])
			b.Sh("countersign secret policy set shop/denied --deny --id %s", harness.ShopID)
			holds(b, files["shop/denied"], "")
		})
	}
}

func TestTemplateOutlivesABadVersion(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "")
	b.Allow("shop/", "read")
	put := func(name, value string) { b.Sh("printf '%s' | countersign secret put shop/%s", value, name) }
	put("a", "one")
	put("b", "x y")
	b.Sh("printf '${countersign:shop/a|json} ${countersign:shop/b|url}' >app.conf")
	file := filepath.Join(filepath.Dir(fileOf(b, "shop/b", "--template-file APP=app.conf")), "APP.conf")
	holds(b, file, `"one" x%20y`)
	put("a", `\377`)
	checkSays(b, true, "the last good value is still in use.*not UTF-8")
	b.A.Kill()
	if err := b.RestartAgent(b.Ctx, b.A); err != nil {
		t.Fatal(err)
	}
	put("b", "z")
	holds(b, file, `"one" z`)
	b.Sh("countersign secret destroy shop/a --version 1 --confirm shop/a")
	holds(b, file, "")
	put("a", "three")
	holds(b, file, `"three" z`)
}

func TestCopiesOutliveABadVersion(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 3, "")
	b.Allow("shop/", "read")
	put := func(value string) { b.Sh("printf %%s '%s' | countersign secret put shop/a", value) }
	put(`{"user":"one"}`)
	b.Reads("shop/a#user", "one")
	// The file goes if its program is stopped.
	field, whole := fileOf(b, "shop/a#user", "--secret 'shop/a#user=U' --on-change exit"), fileOf(b, "shop/a", "")
	for value, reason := range map[string]string{`{"usr":"two"}`: "no such field", `{"user":"\u0000"}`: "NUL byte"} {
		put(value)
		holds(b, whole, value)
		checkSays(b, true, "the last good value is still in use by "+harness.ShopID+".*"+reason)
		holds(b, field, "one")
	}
	b.Sh("countersign secret destroy shop/a --version 1 --confirm shop/a")
	holds(b, field, "")
}

func TestADestructionEndsTheWaitForARestart(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "")
	b.Allow("shop/", "read")
	b.Sh(`printf %%s '{"user":"one"}' | countersign secret put shop/b`)
	b.Reads("shop/a", b.Put("shop/a"))
	// The file goes if its program is stopped.
	spread := fileOf(b, "shop/a", "--on-change exit --spread 1000000h")
	failing := fileOf(b, "shop/a", "--on-change exit --secret 'shop/b#user=U'")
	b.Sh("printf {} | countersign secret put shop/b")
	checkSays(b, true, "the last good value is still in use")
	for range 2 {
		value := b.Put("shop/a")
		holds(b, spread, value)
		holds(b, failing, value)
	}
	b.Sh("countersign secret destroy shop/a --version 1 --confirm shop/a")
	holds(b, spread, "")
	holds(b, failing, "")
}

func TestLostKeyVersionsAreReported(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "")
	b.Allow("transit/", "encrypt,decrypt")
	b.Sh("countersign transit create kube; countersign transit create cards")
	socket := "unix://" + filepath.Join(b.Dir, "kms.sock")
	background(b, "countersign-agent kms --key kube --listen "+socket)
	conn, err := grpc.NewClient(socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	isAt := func(version string) {
		b.Eventually("the provider is healthy with "+version, func() error {
			res, err := kmsv2.NewKeyManagementServiceClient(conn).Status(b.Ctx, &kmsv2.StatusRequest{})
			if !strings.Contains(res.GetKeyId(), ":"+version+":") || res.Healthz != "ok" {
				return fmt.Errorf("got %v, %v", res, err)
			}
			return nil
		})
	}
	isAt("v1")
	b.SetBackupKey()
	b.Sh("countersign backup save ca.backup && countersign transit rotate kube")
	isAt("v2")
	checkSays(b, false, "lost version")
	warning := regexp.MustCompile(`Transit key kube encrypts.*version 1.*rewrite all Secrets before 20\d\d-`)
	if out := restore(b); !warning.MatchString(out) || strings.Contains(out, "cards") {
		t.Errorf("the restore should name the key kube and a deadline, and no other key:\n%s", out)
	}
	isAt("v1")
	checkSays(b, true, `lost version 2.*drop their cached keys from 20\d\d-`)
}
