package relay

import (
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/x509"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

const db, web = "spiffe://example.org/db", "spiffe://example.org/web"

// rig plays the member and the proxies of a Relay, on synctest's clock.
type rig struct {
	*Relay
	t        *testing.T
	dir      string
	member   *Link
	svid     *identity.X509SVID // of db
	sequence uint64
}

func withRig(t *testing.T, test func(*testing.T, *rig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &rig{t: t, dir: filepath.Join(t.TempDir(), "mesh"), svid: newSVID(db)}
		r.start(true)
		r.connect()
		defer func() { r.Stop() }()
		test(t, r)
	})
}

func (r *rig) start(sameCluster bool) {
	r.Relay, r.member = New(Config{Dir: r.dir, Log: slog.New(slog.DiscardHandler)}), nil
	r.Restore(sameCluster)
}

// kill ends the relay without another write.
func (r *rig) kill() {
	synctest.Wait()
	r.files.dir = ""
	r.stopping.Store(true)
	r.cancel()
	r.running.Wait()
}

func (r *rig) restart() { r.kill(); r.start(true) }

func (r *rig) connect() {
	if r.member != nil {
		r.member.Close()
	}
	r.member = r.Connect("agent", nil)
	synctest.Wait()
}

func newSVID(id string) *identity.X509SVID {
	key, _ := x509.MarshalPKCS8PrivateKey(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)))
	return &identity.X509SVID{
		ID: spiffeid.RequireFromString(id), Chain: [][]byte{[]byte("leaf"), []byte("issuer")}, Key: key,
		Authority: "aa", NotBefore: wall(), NotAfter: wall().Add(time.Hour),
	}
}

// sent returns the one message that the relay has for the member, or nil.
func (r *rig) sent() *nodev1.SyncRequest {
	r.t.Helper()
	synctest.Wait()
	all := r.member.Take()
	if len(all) > 1 {
		r.t.Fatalf("several messages: %v", all)
	}
	return append(all, nil)[0]
}

// set returns the messages of a set that lasts as long as r.svid.
func (r *rig) set(revision uint64, parts ...string) (out []*nodev1.Rules) {
	whole := strings.Join(parts, "")
	digest, offset := sha256.Sum256([]byte(whole)), 0
	for _, p := range parts {
		out = append(out, &nodev1.Rules{
			SpiffeId: db, Revision: revision, BundleSequence: 1, Digest: digest[:], Part: []byte(p),
			ValidUntil: api.TimeToWire(r.svid.NotAfter), Size: uint64(len(whole)), Offset: uint64(offset),
		})
		offset += len(p)
	}
	return out
}

// push sends rules, and returns the relay's answer.
func (r *rig) push(all ...*nodev1.Rules) *nodev1.SyncRequest {
	r.sent()
	for _, m := range all {
		r.member.Handle(&nodev1.SyncResponse{Message: &nodev1.SyncResponse_Rules{Rules: m}})
	}
	return r.sent()
}

const none = "no set"

// wantRules asks as a proxy does.
func (r *rig) wantRules(want string) *api.Rules {
	r.t.Helper()
	synctest.Wait()
	set, _, err := r.Rules(r.svid)
	got := none
	if set != nil {
		got = ""
		for _, p := range set.Parts {
			got += string(p)
		}
	}
	if got != want || err != nil {
		r.t.Fatalf("rules %q, %v: want %q", got, err, want)
	}
	return set
}

func count(from, path string, denied bool) identity.Traffic {
	return identity.Traffic{
		Flow:  identity.Flow{Kind: identity.TrafficRequest, From: from, To: db, Port: 80, Path: path, Denied: denied},
		Count: 1, First: wall().UTC(), Last: wall().UTC(),
	}
}

func (r *rig) report(last bool, traffic ...identity.Traffic) {
	r.t.Helper()
	r.sequence++
	if err := r.Report(r.svid, "proxy", r.sequence, traffic, last); err != nil {
		r.t.Fatal(err)
	}
}

// nextReport allows for the rest between two writes of a file.
func (r *rig) nextReport() *nodev1.Report {
	time.Sleep(20 * time.Millisecond)
	return r.sent().GetReport()
}

func (r *rig) answer(a *nodev1.Recorded) {
	r.member.Handle(&nodev1.SyncResponse{Message: &nodev1.SyncResponse_Recorded{Recorded: a}})
}

// record confirms reports until none is due, and returns the number and the sum of their counts.
func (r *rig) record() (n int, sum uint64) {
	for m := r.nextReport(); m != nil; m = r.nextReport() {
		if api.CheckReport(m.Id, len(m.Traffic)) != nil || m.Proofs[0].Signature == nil {
			r.t.Fatalf("a member refuses %v", m)
		}
		for _, t := range m.Traffic {
			n, sum = n+1, sum+t.Count
		}
		r.answer(&nodev1.Recorded{Id: m.Id})
	}
	return n, sum
}

func (r *rig) wantRecords(records int, total uint64) {
	r.t.Helper()
	if n, sum := r.record(); n != records || sum != total {
		r.t.Fatalf("%d records count %d: want %d and %d", n, sum, records, total)
	}
}

func (r *rig) wantFiles(n int) []string {
	r.t.Helper()
	synctest.Wait()
	names, _ := filepath.Glob(filepath.Join(r.dir, "*"))
	if len(names) != n {
		r.t.Fatalf("files %v: want %d", names, n)
	}
	return names
}
