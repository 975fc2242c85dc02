package files

// These tests name the sections of "SPIFFE Filesystem Delivery". The rules about when to write, who may read and where
// the files are kept have tests beside the two callers, in workloadapi/csi and cmd/internal/run/files.

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
)

const (
	ownBundle     = "example.org.spiffe-trust-bundle.x509.pem"
	partnerBundle = "partner.test.spiffe-trust-bundle.x509.pem"
	credential    = "credential-bundle.private-key.x509.pem"
)

// roots has the trust anchors of each trust domain, separated by spaces. Words stand for DER in these tests.
type roots map[string]string

var federated = roots{"example.org": "old new", "partner.test": "theirs"}

func credentialFolder(d *Directory, key, chain string, trusted roots) ([]File, error) {
	bundles := map[spiffeid.TrustDomain]*identity.Bundle{}
	for name, anchors := range trusted {
		bundles[spiffeid.RequireTrustDomainFromString(name)] = &identity.Bundle{X509: bytes.Fields([]byte(anchors))}
	}
	svid := &identity.X509SVID{
		ID:  spiffeid.RequireFromString("spiffe://example.org/web"),
		Key: []byte(key), Chain: bytes.Fields([]byte(chain)),
	}
	return d.CredentialFolder(svid, bundles, 0o600, true)
}

func deliver(t *testing.T, d *Directory, key, chain string, trusted roots) {
	t.Helper()
	list, err := credentialFolder(d, key, chain, trusted)
	must(t, err)
	_, err = d.Sync(list)
	must(t, err)
}

func delivered(t *testing.T) *Directory {
	t.Helper()
	d := &Directory{Path: t.TempDir()}
	deliver(t, d, "key", "leaf issuer", federated)
	return d
}

// strictBlocks lists a file's PEM blocks. It reports headers and any other data, which sections 2.1 and 2.2 forbid.
func strictBlocks(data []byte) (string, error) {
	var blocks []string
	var again []byte
	for block, rest := pem.Decode(data); block != nil; block, rest = pem.Decode(rest) {
		blocks = append(blocks, block.Type+" "+string(block.Bytes))
		again = append(again, pem.EncodeToMemory(&pem.Block{Type: block.Type, Bytes: block.Bytes})...)
	}
	if !bytes.Equal(again, data) {
		return "", fmt.Errorf("%q has headers, or data outside its blocks", data)
	}
	return strings.Join(blocks, ", "), nil
}

func wantBlocks(t *testing.T, d *Directory, name, want string) {
	t.Helper()
	data, err := os.ReadFile(filepath.Join(d.Path, name))
	must(t, err)
	if got, err := strictBlocks(data); got != want || err != nil {
		t.Errorf("%s has the blocks %q (%v), want %q", name, got, err, want)
	}
}

func wantNames(t *testing.T, d *Directory, want ...string) {
	t.Helper()
	paths, err := filepath.Glob(d.Path + "/[^.]*")
	must(t, err)
	var got []string
	for _, path := range paths {
		got = append(got, filepath.Base(path))
	}
	if !slices.Equal(got, want) {
		t.Errorf("the directory has %q, want %q", got, want)
	}
}

func TestDeliverySection2OneCredentialAndOneBundleForEachTrustDomain(t *testing.T) {
	wantNames(t, delivered(t), credential, ownBundle, partnerBundle)

	d := &Directory{Path: t.TempDir()}
	deliver(t, d, "key", "leaf", roots{"example.org": "root", "keyless.test": "", strings.Repeat("a", 230): "long"})
	wantNames(t, d, credential, ownBundle)
}

func TestDeliverySection21KeyThenChainAndNothingElse(t *testing.T) {
	wantBlocks(t, delivered(t), credential, "PRIVATE KEY key, CERTIFICATE leaf, CERTIFICATE issuer")
}

func TestDeliverySection21ChainStopsBeforeTheTrustAnchor(t *testing.T) {
	d := &Directory{Path: t.TempDir()}
	for anchors, want := range map[string]string{
		"root":        "PRIVATE KEY key, CERTIFICATE leaf, CERTIFICATE issuer",
		"root issuer": "PRIVATE KEY key, CERTIFICATE leaf",
		"another":     "PRIVATE KEY key, CERTIFICATE leaf, CERTIFICATE issuer, CERTIFICATE root",
	} {
		deliver(t, d, "key", "leaf issuer root", roots{"example.org": anchors, "partner.test": "issuer"})
		wantBlocks(t, d, credential, want)
	}
}

func TestDeliverySection22BundlesHoldOnlyTheirOwnAnchors(t *testing.T) {
	d := delivered(t)
	wantBlocks(t, d, ownBundle, "CERTIFICATE old, CERTIFICATE new")
	wantBlocks(t, d, partnerBundle, "CERTIFICATE theirs")
}

// A program that opened a file before an update reads all of the old content, and one that opens it afterwards reads
// all of the new.
func TestDeliverySections21And22UpdatesAreAtomic(t *testing.T) {
	d := delivered(t)
	opened := map[string]*os.File{}
	before := map[string][]byte{}
	for _, name := range []string{credential, ownBundle, partnerBundle} {
		f, err := os.Open(filepath.Join(d.Path, name))
		must(t, err)
		defer f.Close()
		opened[name] = f
		before[name], err = os.ReadFile(f.Name())
		must(t, err)
	}

	for _, word := range []string{"second", "third"} {
		deliver(t, d, word, word, roots{"example.org": "own-" + word, "partner.test": "their-" + word})
		wantBlocks(t, d, credential, "PRIVATE KEY "+word+", CERTIFICATE "+word)
		wantBlocks(t, d, ownBundle, "CERTIFICATE own-"+word)
		wantBlocks(t, d, partnerBundle, "CERTIFICATE their-"+word)
	}
	for name, f := range opened {
		var got bytes.Buffer
		if _, err := got.ReadFrom(f); err != nil || !bytes.Equal(got.Bytes(), before[name]) {
			t.Errorf("the early reader of %s got %q (%v), want %q", name, got.String(), err, before[name])
		}
	}
}

func TestDeliverySection23RetiredAnchorLeavesItsBundle(t *testing.T) {
	d := delivered(t)
	deliver(t, d, "key", "leaf issuer", roots{"example.org": "new", "partner.test": "theirs"})
	wantBlocks(t, d, ownBundle, "CERTIFICATE new")
}

// withPartnerRoots returns a folder in which the partner has real roots, which have these times left.
func withPartnerRoots(t *testing.T, left ...time.Duration) *Directory {
	t.Helper()
	public, key, err := ed25519.GenerateKey(nil)
	must(t, err)
	var anchors [][]byte
	for _, lifetime := range left {
		template := &x509.Certificate{NotAfter: time.Now().Add(lifetime)}
		der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
		must(t, err)
		anchors = append(anchors, der)
	}

	d := &Directory{Path: t.TempDir()}
	_, err = d.Sync([]File{{Name: partnerBundle, Data: certfile.PEM(anchors), Mode: 0o644}})
	must(t, err)
	return d
}

func TestDeliverySection23ExpiredBundleIsNoRedaction(t *testing.T) {
	for _, restarts := range []bool{false, true} {
		d := withPartnerRoots(t, -time.Hour)
		if restarts {
			d = &Directory{Path: d.Path}
		}
		deliver(t, d, "key", "leaf", roots{"example.org": "root", "partner.test": ""})
		wantNames(t, d, credential, ownBundle)
	}
}

func TestDeliverySection23EndedFederationIsEmptiedAndNotRemoved(t *testing.T) {
	for _, restarts := range []bool{false, true} {
		d := withPartnerRoots(t, -time.Hour, time.Hour)
		must(t, os.WriteFile(d.Path+"/mine.spiffe-trust-bundle.x509.pem", []byte("the user's"), 0o600))
		for _, key := range []string{"second", "third"} {
			if restarts {
				d = &Directory{Path: d.Path}
			}
			deliver(t, d, key, "leaf", roots{"example.org": "new"})
			wantBlocks(t, d, partnerBundle, "")
		}
		wantFile(t, d.Path+"/mine.spiffe-trust-bundle.x509.pem", "the user's", 0o600)

		deliver(t, d, "key", "leaf", federated)
		wantBlocks(t, d, partnerBundle, "CERTIFICATE theirs")
	}
}

func TestDeliverySection23RedactionEmptiesAndLeavesNoKey(t *testing.T) {
	for _, restarts := range []bool{false, true} {
		d := delivered(t)
		deliver(t, d, "second", "leaf", federated)
		must(t, os.Symlink("agent.sock", d.Path+"/socket"))
		if restarts {
			d = &Directory{Path: d.Path}
		}
		for _, want := range []bool{true, false} {
			if changed, err := d.Redact(); changed != want || err != nil {
				t.Errorf("Redact() = %t, %v, want %t and no error", changed, err, want)
			}
		}

		wantNames(t, d, credential, ownBundle, partnerBundle, "socket")
		inGenerations, err := filepath.Glob(d.Path + "/..at-*/*")
		must(t, err)
		for _, path := range append(inGenerations, d.Path+"/"+credential) {
			wantFile(t, path, "", 0o644)
		}

		deliver(t, d, "third", "leaf", federated)
		wantBlocks(t, d, credential, "PRIVATE KEY third, CERTIFICATE leaf")
	}
}

func TestDeliverySection23OnlyWhatWasSuppliedIsRedacted(t *testing.T) {
	d := &Directory{Path: t.TempDir() + "/missing"}
	if changed, err := d.Redact(); changed || err != nil {
		t.Errorf("Redact() = %t, %v, want no change and no error", changed, err)
	}
	wantNames(t, d)
}

func TestDeliverySection23IncompleteAnswerIsNoRedaction(t *testing.T) {
	d := delivered(t)
	withoutRoots := maps.Clone(federated)
	withoutRoots["example.org"] = ""
	for _, trusted := range []roots{nil, withoutRoots} {
		if list, err := credentialFolder(d, "key", "leaf", trusted); err == nil {
			t.Errorf("the bundles %q give %d files, want an error", trusted, len(list))
		}
	}
}

func TestOwnTrustDomainMustFitIntoAFileName(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString(strings.Repeat("a", 222))
	_, err := (&Directory{Path: t.TempDir()}).CredentialFolder(&identity.X509SVID{ID: td.ID()},
		map[spiffeid.TrustDomain]*identity.Bundle{td: {X509: [][]byte{[]byte("root")}}}, 0o600, true)
	if !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("got %v, want an error about the name", err)
	}
}

func TestRedactionThatCannotBeWrittenRemovesTheKey(t *testing.T) {
	d := delivered(t)
	must(t, os.MkdirAll(d.Path+"/"+DataLink+nextSuffix+"/in the way", 0o700))
	if changed, err := d.Redact(); !changed || err == nil {
		t.Errorf("Redact() = %t, %v, want a change and an error", changed, err)
	}
	if left, _ := filepath.Glob(d.Path + "/..at-*/*"); len(left) > 0 {
		t.Errorf("%q are left, want no file", left)
	}
}
