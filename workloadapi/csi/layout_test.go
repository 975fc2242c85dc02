package csi

// These tests name the sections of "SPIFFE Filesystem Delivery". Package files tests the contents of the files.

import (
	"bytes"
	"crypto/tls"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/files"
)

const (
	ownBundle     = "example.org.spiffe-trust-bundle.x509.pem"
	partnerBundle = "partner.test.spiffe-trust-bundle.x509.pem"
)

func TestDeliverySection21CredentialIsThereAtTheStartAndRenewed(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	r := w.request(1, "layout", "spiffe", "jwtAudiences", "a")
	if err := n.publish(r); err != nil {
		t.Fatal(err)
	}
	var names []string
	for _, e := range must(os.ReadDir(filepath.Join(n.folder(r), "..data"))) {
		names = append(names, e.Name())
	}
	want := files.CredentialBundle + " " + ownBundle + " jwt-a " + partnerBundle
	if got := strings.Join(names, " "); got != want {
		t.Errorf("the volume has %s, want %s", got, want)
	}
	wantCode(t, n.publish(w.request(1, "files", "true", "jwtAudiences", "a")), codes.AlreadyExists)

	// The next agent knows the layout from the volume's record.
	if err := n.stop(); err != nil {
		t.Fatal(err)
	}
	before := n.read(r, files.CredentialBundle)
	w.source.set(uidOf(1), nil)
	n = w.start()
	eventually(t, "the next agent renews the file", func() bool { return n.read(r, files.CredentialBundle) != before })
	for _, text := range []string{before, n.read(r, files.CredentialBundle)} {
		if _, err := tls.X509KeyPair([]byte(text), []byte(text)); err != nil {
			t.Errorf("got %v, want a leaf for the file's key", err)
		}
	}
}

func TestDeliverySection21AccessIsLimited(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	owned := w.request(1, "layout", "spiffe", "owner", strconv.Itoa(os.Geteuid()))
	shared := w.request(2, "layout", "spiffe", "files", "true")
	shared.VolumeCapability.GetMount().VolumeMountGroup = strconv.Itoa(os.Getegid())
	if err := errors.Join(n.publish(owned), n.publish(shared)); err != nil {
		t.Fatal(err)
	}
	if a, b := n.mode(owned, files.CredentialBundle), n.mode(shared, files.CredentialBundle); a != 0o600 || b != 0o640 {
		t.Errorf("got the modes %v with an owner and %v with a group, want 0600 and 0640", a, b)
	}
	if got := must(os.Stat(n.d.dir.volumes())).Mode().Perm(); got != 0o700 {
		t.Errorf("the directory of the volumes has mode %v, want it closed to the node's users", got)
	}
}

func TestDeliverySection2FilesAreOnNoDisk(t *testing.T) {
	for _, inMemory := range []bool{false, true} {
		_, err := openDir(filepath.Join(t.TempDir(), "csi"), func(string) (bool, error) { return inMemory, nil })
		if (err == nil) != inMemory {
			t.Errorf("got %v for a directory that is in memory: %t", err, inMemory)
		}
	}
}

func TestDeliverySection23DecisionEmptiesAndOutageDoesNot(t *testing.T) {
	decision := errcode.Mark(identity.ErrDenied, errcode.ErrDecided)
	for _, layout := range []string{"", files.SPIFFELayout} {
		synctest.Test(t, func(t *testing.T) {
			source, dir := newSource(), t.TempDir()
			v := newVolume(&wanted{ID: "v", Pod: pod{UID: "web"}, Layout: layout, JWTs: []jwtFile{{"a", "a"}}})
			v.setToken([]byte("token"))
			start := func() *keeper {
				k := &keeper{
					v: v, dir: &files.Directory{Path: dir}, source: source, log: slog.New(slog.DiscardHandler),
					now: time.Now, minRetry: retryFirst, clockEvery: checkClockEvery,
				}
				k.start(t.Context())
				return k
			}
			k := start()
			defer func() { k.stop() }()

			for i, step := range []struct {
				answer            error
				restarts, decided bool
			}{
				{nil, false, false},
				{identity.ErrUnavailable, false, false},
				{identity.ErrUnavailable, true, false},
				{identity.ErrDenied, false, false}, // as when the pod's token has expired
				{decision, false, true},
				{identity.ErrUnavailable, false, true}, // an outage does not undo the decision
				{nil, false, false},
				{decision, true, true},
			} {
				synctest.Wait()
				if step.restarts {
					k.stop()
				}
				source.set("web", step.answer)
				if step.restarts {
					k = start()
				}
				time.Sleep(2 * time.Hour) // which the SVID does not outlast
				synctest.Wait()

				names := must(filepath.Glob(dir + "/[^.]*"))
				if len(names) < 4 {
					t.Fatalf("layout %q, step %d: the volume has only %q", layout, i, names)
				}
				for _, name := range names {
					want := step.decided && layout == files.SPIFFELayout
					if empty := len(must(os.ReadFile(name))) == 0; empty != want {
						t.Errorf("layout %q, step %d: %s is empty: %t, want %t", layout, i, name, empty, want)
					}
				}
			}
		})
	}
}

func TestBadLayouts(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	for _, layout := range []string{"", "plain", "true"} {
		wantCode(t, n.publish(w.request(1, "layout", layout)), codes.InvalidArgument, `must be "spiffe"`)
	}
	for attribute, value := range map[string]string{"files": "false", "keyFile": "tls.key"} {
		wantCode(t, n.publish(w.request(1, "layout", "spiffe", attribute, value)), codes.InvalidArgument, "fixed names")
	}
	w.wantNothing()
}

func TestLayoutRecordFile(t *testing.T) {
	data := must(os.ReadFile("testdata/record-layout.json"))
	w := must(parseRecord(data))
	if again := must(json.Marshal(record{w.version(), *w})); !bytes.Equal(again, data) {
		t.Errorf("it is written as %s, want the sample", again)
	}
	for old, bad := range map[string]string{
		`"version":6`: `"version":5`, `"spiffe"`: `"other"`, `"files":true`: `"files":false`,
	} {
		if _, err := parseRecord(bytes.Replace(data, []byte(old), []byte(bad), 1)); err == nil {
			t.Errorf("a record with %s was read, want an error", bad)
		}
	}
}

// To this agent, a record of version 7 is what one of version 6 is to 0.11.0.
func TestRollbackLeavesACredentialFolderAlone(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	r := w.request(1, "layout", "spiffe")
	if err := errors.Join(n.publish(r), n.stop()); err != nil {
		t.Fatal(err)
	}
	before, path := n.read(r, files.CredentialBundle), n.d.dir.recordFile(nameOf(r.VolumeId))
	current := must(os.ReadFile(path))
	w.source.set(uidOf(1), nil)

	newer := bytes.Replace(current, []byte(`"version":6`), []byte(`"version":7`), 1)
	if err := os.WriteFile(path, newer, 0o600); err != nil {
		t.Fatal(err)
	}
	n = w.start()
	wantCode(t, n.publish(w.request(1, "unknownHere", "spiffe")), codes.InvalidArgument)
	if err := n.stop(); err != nil {
		t.Fatal(err)
	}
	if n.read(r, files.CredentialBundle) != before || !bytes.Equal(must(os.ReadFile(path)), newer) {
		t.Fatal("the older agent has changed the volume or its record")
	}

	if err := os.WriteFile(path, current, 0o600); err != nil {
		t.Fatal(err)
	}
	n = w.start()
	eventually(t, "the upgrade renews the file", func() bool { return n.read(r, files.CredentialBundle) != before })
}
