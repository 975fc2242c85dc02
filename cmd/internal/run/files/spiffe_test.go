package files

// These tests name the sections of "SPIFFE Filesystem Delivery". workloadapi/files tests the contents of the files.

import (
	"cmp"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/files"
)

const (
	ownBundle     = "example.org.spiffe-trust-bundle.x509.pem"
	partnerBundle = "partner.test.spiffe-trust-bundle.x509.pem"
)

// wantFilled runs one update, and checks which of the three files have content. All of them must exist.
func (r *rig) wantFilled(when string, want ...string) {
	r.t.Helper()
	updateErr := r.keepers[0].update(r.t.Context())
	var got []string
	for _, name := range []string{files.CredentialBundle, ownBundle, partnerBundle} {
		data, err := os.ReadFile(filepath.Join(r.dir, name))
		must(r.t, err)
		if len(data) > 0 {
			got = append(got, name)
		}
	}
	if strings.Join(got, " ") != strings.Join(want, " ") {
		r.t.Errorf("%s, %q have content (%v), want %q", when, got, updateErr, want)
	}
}

// decideAgainst sends the denial that a member has decided.
func (r *rig) decideAgainst() {
	r.feed.OnX509ContextWatchError(api.ToStatus(errcode.Mark(identity.ErrDenied, errcode.ErrDecided)))
}

// dropWeb repeats the last answer without the identity "web".
func (r *rig) dropWeb() {
	r.feed.OnX509ContextUpdate(&workloadapi.X509Context{SVIDs: r.feed.x509.SVIDs[:1], Bundles: r.feed.x509.Bundles})
}

func TestDeliverySection21KeyIsPKCS8AndMatchesEachNewLeaf(t *testing.T) {
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	must(t, err)
	r := folderRig(t, "layout: spiffe")
	for _, key := range []crypto.Signer{ecKey(), rsaKey} {
		r.issue(key)
		must(t, r.keepers[0].update(t.Context()))

		data := []byte(r.read(files.CredentialBundle))
		first, _ := pem.Decode(data)
		_, keyErr := x509.ParsePKCS8PrivateKey(first.Bytes)
		pair, pairErr := tls.X509KeyPair(data, data)
		must(t, errors.Join(keyErr, pairErr))
		if !pair.Leaf.Equal(r.feed.x509.DefaultSVID().Certificates[0]) {
			t.Error("the leaf is not the newest SVID")
		}
	}
}

func TestDeliverySection21AccessIsLimited(t *testing.T) {
	for settings, want := range map[string]os.FileMode{"": 0o600, ", group: " + strconv.Itoa(os.Getegid()): 0o640} {
		r := folderRig(t, "layout: spiffe"+settings)
		r.issue(ecKey())
		must(t, r.keepers[0].update(t.Context()))
		info, err := os.Stat(filepath.Join(r.dir, files.CredentialBundle))
		must(t, err)
		if info.Mode() != want {
			t.Errorf("with %q the credential has mode %v, want %v", settings, info.Mode(), want)
		}
	}
}

func TestDeliverySection22BundlesFollowTheFederation(t *testing.T) {
	r := folderRig(t, "layout: spiffe")
	r.issue(ecKey())
	must(t, r.keepers[0].update(t.Context()))
	r.issue(ecKey(), "partner.test")
	r.wantFilled("after a new federation", files.CredentialBundle, ownBundle, partnerBundle)
	r.issue(ecKey())
	r.wantFilled("after its end", files.CredentialBundle, ownBundle)
}

func TestDeliverySection23DecisionEmptiesAndOutageDoesNot(t *testing.T) {
	all := []string{files.CredentialBundle, ownBundle, partnerBundle}
	r := folderRig(t, "layout: spiffe, hint: web")
	r.issue(ecKey(), "partner.test")
	r.wantFilled("at first", all...)

	r.feed.OnX509ContextWatchError(status.Error(codes.Unavailable, "away"))
	r.wantFilled("while the agent is away", all...)
	r.feed.OnX509ContextWatchError(status.Error(codes.PermissionDenied, "the token has expired"))
	r.wantFilled("after a denial without a reason, as from an agent of 0.11.0", all...)
	r.decideAgainst()
	r.wantFilled("after a denial")
	r.feed.OnX509ContextWatchError(status.Error(codes.Unavailable, "away"))
	r.wantFilled("in an outage after the denial")

	r.issue(ecKey(), "partner.test")
	r.wantFilled("with a new SVID", all...)
	r.dropWeb()
	r.wantFilled("after the loss of one of two identities")
}

func TestDeliverySection23MissingSVIDIsADecisionOnlyWhileValid(t *testing.T) {
	all := []string{files.CredentialBundle, ownBundle, partnerBundle}
	for _, restarts := range []bool{false, true} {
		for left, want := range map[time.Duration][]string{time.Hour: nil, -time.Second: all} {
			r := folderRig(t, "layout: spiffe, hint: web")
			r.issue(ecKey(), "partner.test")
			web := r.feed.x509.SVIDs[1]
			template := &x509.Certificate{NotAfter: time.Now().Add(left)}
			der, err := x509.CreateCertificate(rand.Reader, template, template, web.PrivateKey.Public(), web.PrivateKey)
			must(t, err)
			leaf, err := x509.ParseCertificate(der)
			must(t, err)
			web.Certificates = append([]*x509.Certificate{leaf}, web.Certificates...) // the issuer stays valid
			r.wantFilled("at first", all...)

			if restarts {
				old := r.keepers[0]
				old.dirs[0].Unlock()
				r.keepers[0] = newKeeper(old.folder, r.feed, old.log, old.interval)
			}
			r.dropWeb()
			r.wantFilled(fmt.Sprintf("without an SVID that had %v left (restart: %t)", left, restarts), want...)
		}
	}
}

// partialStream is a stream whose header names partial selectors.
type partialStream struct {
	grpc.ClientStream
	selectors string
}

func (s partialStream) Header() (metadata.MD, error) {
	return metadata.Pairs(api.PartialKey, s.selectors), nil
}

func TestDeliverySection23PartialSelectorsShowOnlyLaterDecisions(t *testing.T) {
	all := []string{files.CredentialBundle, ownBundle, partnerBundle}
	for name, lose := range map[string]func(*rig){"denial": (*rig).decideAgainst, "missing SVID": (*rig).dropWeb} {
		t.Run(name, func(t *testing.T) {
			r := folderRig(t, "layout: spiffe, hint: web")
			answer := func(stream grpc.ClientStream, loses bool) {
				r.feed.stream = stream
				r.issue(ecKey(), "partner.test")
				if loses {
					lose(r)
				}
			}
			outage, nameless := partialStream{selectors: "outage"}, partialStream{selectors: "nameless"}

			answer(nil, false)
			r.wantFilled("at first", all...)
			answer(outage, true)
			r.wantFilled("after the agent has started in an outage", all...)

			old := r.keepers[0]
			old.dirs[0].Unlock()
			r.keepers[0] = newKeeper(old.folder, r.feed, old.log, old.interval)
			r.wantFilled("after this command has started in the outage", all...)
			answer(nil, true)
			r.wantFilled("without the identity after the outage")

			answer(nameless, false)
			r.wantFilled("for a process whose group has no name", all...)
			answer(outage, true)
			r.wantFilled("when the name of its user is unknown too", all...)
			answer(nameless, true)
			r.wantFilled("after its loss with the same selectors")
		})
	}
}

func TestDeliverySection23PartialSelectorsEndNoFederation(t *testing.T) {
	r := folderRig(t, "layout: spiffe")
	r.issue(ecKey(), "partner.test")
	must(t, r.keepers[0].update(t.Context()))

	r.feed.stream = partialStream{selectors: "outage"}
	for range 2 { // a renewal shows no decision either
		r.issue(ecKey())
		must(t, r.keepers[0].update(t.Context()))
		if _, err := os.Stat(filepath.Join(r.dir, partnerBundle)); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("looking for the partner's bundle gives %v, want it to be removed and not empty", err)
		}
	}

	r.issue(ecKey(), "partner.test")
	r.wantFilled("after a new federation", files.CredentialBundle, ownBundle, partnerBundle)
	r.issue(ecKey())
	r.wantFilled("after its end with the same selectors", files.CredentialBundle, ownBundle)
}

// A user who was deleted from a directory has the same partial selectors as in an outage, and has them for good.
func TestWhenEndedRemovesTheKeyForPartialSelectorsToo(t *testing.T) {
	r := folderRig(t, keyAndCert+", when_ended: remove")
	r.issue(ecKey())
	must(t, r.keepers[0].update(t.Context()))
	if r.read("key") == "" {
		t.Fatal("the key was not written")
	}

	r.feed.stream = partialStream{selectors: "deleted user"}
	r.decideAgainst()
	if err := r.keepers[0].update(t.Context()); !errors.Is(err, errEnded) || r.read("key") != "" {
		t.Errorf("got %v, want the identity to end and its key to be removed", err)
	}
}

func TestDenialBringsItsHeaderThroughTheClient(t *testing.T) {
	l := bufconn.Listen(1 << 16)
	agent := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		err := stream.SetHeader(metadata.Pairs(api.PartialKey, "outage"))
		return cmp.Or(err, api.ToStatus(identity.ErrDenied))
	}))
	go func() { _ = agent.Serve(l) }()
	t.Cleanup(agent.Stop)
	dial := func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }
	client, err := workloadapi.New(t.Context(), workloadapi.WithAddr("unix:///unused"),
		workloadapi.WithDialOptions(grpc.WithContextDialer(dial), WithHeaders()))
	must(t, err)
	t.Cleanup(func() { client.Close() })

	r := folderRig(t, "layout: spiffe")
	r.feed.client = client
	r.start()
	r.untilHealth(503, "does not have the requested identity")
	if m, _ := r.feed.material(r.keepers[0].folder); m.partial != "outage" {
		t.Errorf("the denial has the header %q, want \"outage\"", m.partial)
	}
}

func TestDeliverySection23RedactionReloadsTheProgram(t *testing.T) {
	const logSize = "wc -c <DIR/" + files.CredentialBundle + " >>DIR/log"
	r := folderRig(t, `layout: spiffe, reload: [{command: [sh, -c, "`+logSize+`"]}]`)
	r.start()
	r.issue(ecKey())
	r.until("the first reload", func() bool { return r.read("log") != "" })
	r.untilHealth(200, "ready")

	r.decideAgainst()
	r.until("a reload that finds the file empty", func() bool { return strings.HasSuffix(r.read("log"), "\n0\n") })
	r.untilHealth(503, "does not have the requested identity")
	r.issue(ecKey())
	r.untilHealth(200, "ready")
}

func TestSPIFFELayoutTakesNoOtherFiles(t *testing.T) {
	for _, settings := range []string{"files: [{name: a, holds: [key]}]", "when_ended: keep"} {
		_, err := parseYAML([]byte("version: 1\nfolders: [{path: /x, layout: spiffe, " + settings + "}]"))
		if err == nil || !strings.Contains(err.Error(), "cannot be used with layout spiffe") {
			t.Errorf("%s gives %v, want an error about the layout", settings, err)
		}
	}
}
