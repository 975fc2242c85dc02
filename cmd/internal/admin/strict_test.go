package admin

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/cmd/internal/clitest/clidoc"
	"countersign.io/countersign/server/calls/rpc"
)

// withoutWarnings are the changes that print no warning, whatever the member answers.
var withoutWarnings = []string{
	"audit acknowledge", "cluster confirm-time", "cluster finish-upgrade", "cluster remove", "cluster transfer-leader",
	"federation delete", "federation refresh", "jwt mint", "seal rewrap", "seal rotate", "secret destroy",
	"server log-level", "token create", "token revoke", "transit create", "transit delete", "transit rotate",
	"transit update", "bundle delete", "migrate spire abort", "migrate spire finish", "seal drop",
	"backup key set",
}

// warnedOfOtherThings are the changes whose warnings the change does not cause.
var warnedOfOtherThings = map[string]string{
	"database resume": "it reports the logins that a restore has left",
	"database rotate": "a member sends no warning, but the answer has a field for those of database add",
	"database delete": "the same",
}

// A new change fails this test until it has --strict or is shown to print no warning.
func TestEveryChangeThatWarnsHasStrict(t *testing.T) {
	changed := observeChanges(t)
	root := newRoot()
	walk(t, "a", "table", func(path string, _ int, _, errOut string) {
		excused := warnedOfOtherThings[path] != ""
		if len(changed()) == 0 || excused || subcommand(root, path).Flag("strict") != nil {
			return
		}
		if !slices.Contains(withoutWarnings, path) || strings.Contains(errOut, "warning: ") {
			t.Errorf("%s makes a change and prints %q: want --strict, or a place in withoutWarnings", path, errOut)
		}
	})
	// The walk does not reach every change, but each has --dry-run.
	notReached := []string{"federation accept", "kube join", "kube leave", "migrate spire start"}
	for _, c := range clidoc.Leaves(root) {
		path := pathOf(c)
		known := slices.Contains(slices.Concat(withoutWarnings, notReached), path) || warnedOfOtherThings[path] != ""
		if c.Flag("dry-run") != nil && c.Flag("socket") != nil && c.Flag("strict") == nil && !known {
			t.Errorf("%s has --dry-run: want --strict, or a place in withoutWarnings", path)
		}
	}
}

// observeChanges starts a member whose every answer has warnings. Its result returns the changes since the last call.
func observeChanges(t *testing.T) func() []string {
	changes := make(chan string, 100)
	observedMember(t, "a", "", func(method string, req proto.Message) {
		f := req.ProtoReflect().Descriptor().Fields().ByName("dry_run")
		if dry := f != nil && req.ProtoReflect().Get(f).Bool(); !dry && rpc.RowOf(method).Mode == rpc.AuditChange {
			changes <- method
		}
	})
	return func() (methods []string) {
		for len(changes) > 0 {
			methods = append(methods, <-changes)
		}
		return methods
	}
}

func TestStrictStopsChangesOfAuthorities(t *testing.T) {
	changed := observeChanges(t)
	for line, warns := range map[string]bool{
		"bundle rotate": true, "authority taint": true, "bundle activate --force": true, "bundle revoke --force": true,
		"bundle rollback": false, "bundle change --ack-deadline 1h": false,
	} {
		code, _, errOut := runAlone(t, strings.Fields(line+" --strict"))
		made := changed()
		refused := code == 1 && strings.Contains(errOut, "warning: ")
		if refused != warns || (len(made) == 0) != warns {
			t.Errorf("%s --strict exits with %d after %q: %s; want a refusal: %t", line, code, made, errOut, warns)
		}
	}
}

func TestStrictRefusesAnExpiredPartner(t *testing.T) {
	changed := observeChanges(t)
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	for left, warns := range map[time.Duration]bool{time.Hour: false, -time.Hour: true} {
		root := &x509.Certificate{
			IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
			NotBefore: time.Now().Add(-2 * time.Hour), NotAfter: time.Now().Add(left),
		}
		der, err := x509.CreateCertificate(rand.Reader, root, root, key.Public(), key)
		if err != nil {
			t.Fatal(err)
		}
		parsed, err := x509.ParseCertificate(der)
		if err != nil {
			t.Fatal(err)
		}
		partner := spiffeid.RequireTrustDomainFromString("b.test")
		bundle, err := spiffebundle.FromX509Authorities(partner, []*x509.Certificate{parsed}).Marshal()
		if err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(t.TempDir(), "bundle.json")
		if err := os.WriteFile(file, bundle, 0o600); err != nil {
			t.Fatal(err)
		}
		const endpoint = " b.test --profile https_spiffe --url https://b.test --endpoint-id spiffe://b.test/e"
		for _, line := range []string{
			"federation create" + endpoint + " --bundle-file", "federation update" + endpoint + " --bundle-file",
			"bundle set b.test --file",
		} {
			code, _, errOut := runAlone(t, append(strings.Fields(line), file, "--strict"))
			made := changed()
			refused := code == 1 && strings.Contains(errOut, "cannot verify any SVID")
			if refused != warns || (len(made) == 0) != warns {
				t.Errorf("%s exits with %d after %q: %s; want a refusal: %t", line, code, made, errOut, warns)
			}
		}
	}
}
