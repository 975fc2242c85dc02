package member

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/internal/leaktest"
)

// ear records the traffic of connections in both directions.
type ear struct {
	mu      sync.Mutex
	in, out map[*eared]*bytes.Buffer
}

type eared struct {
	net.Conn
	ear *ear
}

func (e *ear) tap(c net.Conn) net.Conn {
	e.mu.Lock()
	defer e.mu.Unlock()
	w := &eared{c, e}
	e.in[w], e.out[w] = &bytes.Buffer{}, &bytes.Buffer{}
	return w
}

func (c *eared) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.ear.mu.Lock()
	c.ear.in[c].Write(p[:n])
	c.ear.mu.Unlock()
	return n, err
}

func (c *eared) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	c.ear.mu.Lock()
	c.ear.out[c].Write(p[:n])
	c.ear.mu.Unlock()
	return n, err
}

// heard is everything, one connection's direction after the other.
func (e *ear) heard() []byte {
	e.mu.Lock()
	defer e.mu.Unlock()
	var all []byte
	for _, side := range []map[*eared]*bytes.Buffer{e.in, e.out} {
		for _, b := range side {
			all = append(all, b.Bytes()...)
		}
	}
	return all
}

func startEared(t *testing.T, dir, name, join string, e *ear) *testMember {
	t.Helper()
	yaml := ""
	if join != "" {
		file := filepath.Join(t.TempDir(), "join")
		if err := os.WriteFile(file, []byte(join), 0o600); err != nil {
			t.Fatal(err)
		}
		yaml = "join_token_file: " + file + "\n"
	}
	return startHere(t, dir, name, yaml, func(m *member) {
		m.tap = e.tap
		m.hooks.snapshotThreshold, m.hooks.trailingLogs, m.hooks.snapshotInterval = 8, 4, 50*time.Millisecond
	})
}

// TestNothingSecretIsReadable runs three members through joining, commands, snapshots, two rotations of the seal and a
// backup, and then looks for every secret there is in every byte on their disks and in all that raft sent, as it was
// inside TLS.
func TestNothingSecretIsReadable(t *testing.T) {
	t.Parallel()
	dir := shortDir(t)
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	e := &ear{in: map[*eared]*bytes.Buffer{}, out: map[*eared]*bytes.Buffer{}}
	secrets := map[string][]byte{}
	members := []*testMember{startEared(t, dir, "a", "", e)}
	client := members[0].adminClient(t)
	token := func(req *adminv1.CreateTokenRequest) string {
		res, err := client.CreateToken(ctx, req)
		if err != nil {
			t.Fatal(err)
		}
		tok, err := node.ParseToken(res.Token)
		if err != nil {
			t.Fatal(err)
		}
		secrets["the secret of a join token for "+tok.Purpose+" "+fmt.Sprint(len(secrets))] = []byte(tok.Secret)
		return res.Token
	}
	for _, name := range []string{"b", "c"} {
		members = append(members,
			startEared(t, dir, name, token(&adminv1.CreateTokenRequest{Purpose: identity.JoinServer}), e))
	}
	token(&adminv1.CreateTokenRequest{Purpose: identity.JoinAgent})
	waitSeal(t, ctx, client, 1)
	note := func() {
		for _, m := range members {
			plain := m.data.Keyring.Plain()
			for i, n := range m.data.Keyring.Terms() {
				secrets[fmt.Sprintf("data key %d", n)] = plain[5+36*i+4 : 5+36*(i+1)]
			}
			for _, a := range m.store.Authorities() {
				der, err := m.data.Keyring.Open(a.SealedKey, identity.AuthorityAD(m.td, a.Kind, a.ID))
				if err != nil {
					t.Fatal(err)
				}
				key, err := x509.ParsePKCS8PrivateKey(der)
				if err != nil {
					t.Fatal(err)
				}
				d, err := key.(*ecdsa.PrivateKey).Bytes()
				if err != nil {
					t.Fatal(err)
				}
				secrets["the PKCS #8 of the "+string(a.Kind)+" authority"] = der
				secrets["the key of the "+string(a.Kind)+" authority"] = d
			}
		}
	}
	note()
	for round := range uint32(2) {
		for i := range 12 {
			if _, err := client.CreateEntry(ctx, &adminv1.Entry{
				Selectors: []string{"k8s:ns:prod", fmt.Sprintf("k8s:sa:sa-%d-%d", round, i)},
				SpiffeId:  fmt.Sprintf("spiffe://leak.test/known-to-the-test/%d/%d", round, i),
			}); err != nil {
				t.Fatal(err)
			}
		}
		stream, err := members[round+1].adminClient(t).RotateSeal(ctx, &adminv1.Empty{})
		for err == nil {
			_, err = stream.Recv()
		}
		waitSeal(t, ctx, client, round+2)
		note()
	}
	var backup bytes.Buffer
	if err := members[1].saveBackup(ctx, &backup); err != nil {
		t.Fatal(err)
	}
	until(t, "a snapshot on every member", func() bool {
		for _, m := range members {
			if found, _ := filepath.Glob(filepath.Join(m.c.DataDir, "raft", "snapshots", "*",
				"state.bin")); len(found) == 0 {
				return false
			}
		}
		return true
	})
	if len(secrets) < 10 {
		t.Fatalf("only %d secrets are known", len(secrets))
	}
	for _, m := range members {
		m.stop()
	}
	for _, m := range members {
		if err := <-m.done; err != nil {
			t.Errorf("a member ended with %v", err)
		}
	}

	places := map[string][]byte{"raft's traffic": e.heard(), "a backup": backup.Bytes()}
	for _, m := range members {
		kek, err := os.ReadFile(filepath.Join(m.c.DataDir, "kek"))
		if err != nil {
			t.Fatal(err)
		}
		secrets["the seal key of "+m.c.Name] = kek
		err = filepath.WalkDir(m.c.DataDir, func(path string, d fs.DirEntry, err error) error {
			if err == nil && d.Type().IsRegular() {
				places[path], err = os.ReadFile(path)
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	seen := 0
	for where, data := range places {
		for _, what := range leaktest.Find(data, secrets) {
			// The seal key is in its own file: that is what the file is.
			if strings.HasSuffix(where, "/kek") && strings.HasPrefix(what, "the seal key of ") {
				seen++
				continue
			}
			t.Errorf("%s holds %s", where, what)
		}
	}
	// Check the search itself: it finds a known value, the ciphertexts and a planted secret.
	if seen != 3 {
		t.Errorf("found %d seal keys in their files, want 3", seen)
	}
	if !bytes.Contains(places["raft's traffic"], []byte("/known-to-the-test")) {
		t.Error("the capture is not inside TLS: a known value is not in it")
	}
	sealed := 0
	for _, a := range mustAuthorities(t, members[0].data) {
		for _, data := range places {
			if bytes.Contains(data, []byte(base64.StdEncoding.EncodeToString(a.SealedKey))) {
				sealed++
			}
		}
	}
	if sealed < 4 {
		t.Errorf("the sealed keys were seen %d times only", sealed)
	}
	for name, s := range secrets {
		for how, b := range leaktest.Encodings(s) {
			planted := append(append(bytes.Clone(places["raft's traffic"]), b...), "tail"...)
			if found := leaktest.Find(planted, map[string][]byte{name: s}); len(found) == 0 {
				t.Errorf("%s, planted as %s, is not found", name, how)
			}
		}
		break // each costs a copy of everything
	}
	if len(places) < 20 {
		t.Errorf("looked at %d places only", len(places))
	}
}

func mustAuthorities(t *testing.T, d *datadir.Dir) []identity.Authority {
	t.Helper()
	known, err := d.LoadKnown(func(msg string, args ...any) { t.Error(msg, args) })
	if err != nil || len(known.Authorities) == 0 {
		t.Fatalf("%d authorities, %v", len(known.Authorities), err)
	}
	return known.Authorities
}

func waitSeal(t *testing.T, ctx context.Context, c adminv1.AdminClient, active uint32) {
	t.Helper()
	until(t, fmt.Sprintf("data key %d seals everything", active), func() bool {
		s, err := c.SealStatus(ctx, &adminv1.Empty{})
		if err != nil || s.ValuesOld != 0 || s.Values == 0 {
			return false
		}
		for _, term := range s.Terms {
			if term.Number == active && term.State == string(identity.SealActive) {
				return true
			}
		}
		return false
	})
}
