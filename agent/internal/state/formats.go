package state

import (
	"bytes"
	"crypto"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// The files' contents. A field may be added by raising stateVersion only: a file of another version is not read.
type ownFile struct {
	Version      int      `json:"version"`
	SPIFFEID     string   `json:"spiffe_id"`
	Chain        [][]byte `json:"chain"`
	Key          []byte   `json:"key"`
	Reattestable bool     `json:"reattestable"`
}

type trustFile struct {
	Version int          `json:"version"`
	Anchor  string       `json:"anchor"` // names the configured trust anchors
	Own     bundleJSON   `json:"own"`
	Others  []bundleJSON `json:"others"`
	Members []string     `json:"members"`
	// SPIRE is present only during a migration. An earlier release then refuses the file, and attests again.
	SPIRE *identity.SPIREKeys `json:"spire,omitempty"`
}

type usesFile struct {
	Version int                  `json:"version"`
	Stray   map[string]time.Time `json:"stray"` // by the ID of an authority
}

type bundleJSON struct {
	TrustDomain string            `json:"trust_domain"`
	Sequence    uint64            `json:"sequence"`
	RefreshHint time.Duration     `json:"refresh_hint"`
	X509        [][]byte          `json:"x509"`
	JWT         map[string][]byte `json:"jwt"`
	// HeldBack is present only with such keys. Release 0.11.0 then refuses the file, and attests again.
	HeldBack []string `json:"held_back,omitempty"`
}

type svidFile struct {
	Version   int        `json:"version"`
	Key       string     `json:"workload"`
	Selectors []string   `json:"selectors"`
	SVIDs     []svidJSON `json:"svids"`
}

type svidJSON struct {
	EntryID       string   `json:"entry_id"`
	EntryRevision uint64   `json:"entry_revision"`
	SPIFFEID      string   `json:"spiffe_id"`
	Chain         [][]byte `json:"chain"`
	Key           []byte   `json:"key"`
	Hint          string   `json:"hint"`
	FederatesWith []string `json:"federates_with"`
}

// decode is a strict parse: known fields, one value, the right version.
func decode(data []byte, out any) error {
	if err := durable.DecodeJSON(data, out, stateVersion, durable.Strict); err != nil {
		return fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	return nil
}

func bundleToJSON(b *identity.Bundle) bundleJSON {
	return bundleJSON{
		TrustDomain: b.TrustDomain.Name(), Sequence: b.Sequence, RefreshHint: b.RefreshHint, X509: b.X509, JWT: b.JWT,
		HeldBack: b.HeldBack,
	}
}

func (b *bundleJSON) bundle() (*identity.Bundle, error) {
	td, err := spiffeid.TrustDomainFromString(b.TrustDomain)
	if err != nil {
		return nil, fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	return &identity.Bundle{
		TrustDomain: td, Sequence: b.Sequence, RefreshHint: b.RefreshHint, X509: b.X509, JWT: b.JWT,
		HeldBack: b.HeldBack,
	}, nil
}

// EncodeTrust and ParseTrust are each other's inverse.
func EncodeTrust(t *trust.Bundles, anchor string, members []string) ([]byte, error) {
	f := trustFile{
		Version: stateVersion, Anchor: anchor, Own: bundleToJSON(t.Own), Members: members, SPIRE: t.Own.FromSPIRE,
	}
	for _, b := range t.Federated() {
		f.Others = append(f.Others, bundleToJSON(b))
	}
	return json.Marshal(f)
}

// ParseTrust reads trust.json and validates its bundles.
func ParseTrust(data []byte) (t *trust.Bundles, anchor string, members []string, err error) {
	var f trustFile
	if err := decode(data, &f); err != nil {
		return nil, "", nil, err
	}
	own, err := f.Own.bundle()
	if err != nil {
		return nil, "", nil, err
	}
	own.FromSPIRE = f.SPIRE
	others := make([]*identity.Bundle, len(f.Others))
	for i := range f.Others {
		if others[i], err = f.Others[i].bundle(); err != nil {
			return nil, "", nil, err
		}
	}
	t, err = trust.NewBundles(nil, own.TrustDomain, own, others)
	return t, f.Anchor, f.Members, err
}

// EncodeUses and ParseUses are each other's inverse.
func EncodeUses(detached map[string]time.Time) ([]byte, error) {
	return json.Marshal(usesFile{Version: stateVersion, Stray: detached})
}

// ParseUses reads uses.json.
func ParseUses(data []byte) (map[string]time.Time, error) {
	var f usesFile
	if err := decode(data, &f); err != nil {
		return nil, err
	}
	return f.Stray, nil
}

// EncodeOwn and parseOwn are each other's inverse.
func EncodeOwn(o *trust.AgentSVID) ([]byte, error) {
	return json.Marshal(ownFile{
		Version: stateVersion, SPIFFEID: o.ID.String(), Chain: o.Chain, Key: o.Key, Reattestable: o.Reattestable,
	})
}

// parseOwn checks the SVID as if a member had sent it.
func parseOwn(data []byte, t *trust.Bundles, now time.Time) (*trust.AgentSVID, error) {
	var f ownFile
	if err := decode(data, &f); err != nil {
		return nil, err
	}
	key, err := pairOf(f.Key)
	if err != nil {
		return nil, err
	}
	at := now
	if from := notBefore(f.Chain); clock.InFuture(from, now) {
		at = from // keep it: the agent presents it once it is valid
	}
	o, err := trust.NewAgentSVID(t, f.SPIFFEID, f.Chain, key, f.Reattestable, at)
	if err != nil {
		return nil, err
	}
	o.RenewAt = clock.RenewRestored(o.TLS.Leaf.NotBefore, o.NotAfter, now)
	return o, nil
}

// pairOf adds the public half to a stored key.
func pairOf(private []byte) (trust.KeyPair, error) {
	key, err := x509.ParsePKCS8PrivateKey(private)
	if err != nil {
		return trust.KeyPair{}, fmt.Errorf("%w: cannot parse the saved private key", identity.ErrInvalid)
	}
	signer, ok := key.(interface{ Public() crypto.PublicKey })
	if !ok {
		return trust.KeyPair{}, fmt.Errorf("%w: the agent's state file is damaged (the saved private key is not a "+
			"signing key)",
			identity.ErrInvalid)
	}
	public, err := x509.MarshalPKIXPublicKey(signer.Public())
	if err != nil {
		return trust.KeyPair{}, fmt.Errorf("%w: the agent's state file is damaged (cannot derive the public key from "+
			"the saved private key)",
			identity.ErrInvalid)
	}
	return trust.KeyPair{Private: private, Public: public}, nil
}

// EncodeWorkload and parseWorkload are each other's inverse.
func EncodeWorkload(w *cache.Snapshot) ([]byte, error) {
	f := svidFile{Version: stateVersion, Key: w.Key, Selectors: w.Selectors}
	for i := range w.SVIDs {
		s := &w.SVIDs[i]
		j := svidJSON{
			EntryID: s.EntryID, EntryRevision: s.EntryRevision, SPIFFEID: s.ID.String(), Chain: s.Chain,
			Key: s.Key, Hint: s.Hint,
		}
		for _, td := range s.FederatesWith {
			j.FederatesWith = append(j.FederatesWith, td.Name())
		}
		f.SVIDs = append(f.SVIDs, j)
	}
	return json.Marshal(f)
}

// parseWorkload checks every SVID as if a member had sent it. An expired one after the first is returned unverified,
// with a zero NotAfter, so it is not among Snapshot.Served.
func parseWorkload(data []byte, t *trust.Bundles, now time.Time) (*cache.Snapshot, error) {
	var f svidFile
	if err := decode(data, &f); err != nil {
		return nil, err
	}
	if f.Key == "" || len(f.SVIDs) == 0 || len(f.Selectors) > 2*identity.MaxSelectors {
		return nil, fmt.Errorf("%w: a workload's saved SVIDs are damaged (invalid record with %d selectors). The "+
			"agent requests new SVIDs when the workload needs them",
			identity.ErrInvalid, len(f.Selectors))
	}
	w := &cache.Snapshot{Key: f.Key, Selectors: f.Selectors}
	var key trust.KeyPair
	for i := range f.SVIDs {
		j := &f.SVIDs[i]
		id, err := spiffeid.FromString(j.SPIFFEID)
		if err != nil {
			return nil, fmt.Errorf("%w: %v", identity.ErrInvalid, err)
		}
		if !bytes.Equal(key.Private, j.Key) || key.Private == nil { // one key for all of a workload's, usually
			if key, err = pairOf(j.Key); err != nil {
				return nil, err
			}
		}
		s := identity.X509SVID{EntryID: j.EntryID, EntryRevision: j.EntryRevision, ID: id, Chain: j.Chain, Hint: j.Hint}
		if err := t.VerifyWorkload(&s, key, now); err != nil {
			if i == 0 || !hasExpired(j.Chain, now) { // as in a running agent, only the first takes the others with it
				return nil, err
			}
			s.Key = key.Private
		}
		for _, name := range j.FederatesWith {
			td, err := spiffeid.TrustDomainFromString(name)
			if err != nil {
				return nil, fmt.Errorf("%w: %v", identity.ErrInvalid, err)
			}
			s.FederatesWith = append(s.FederatesWith, td)
		}
		w.SVIDs = append(w.SVIDs, s)
	}
	return w, nil
}

func hasExpired(chain [][]byte, now time.Time) bool {
	certs, err := trust.ParseChain(chain)
	return err == nil && len(certs) > 0 && now.After(certs[0].NotAfter)
}

// notBefore returns the NotBefore of a chain's leaf, or zero if the leaf cannot be parsed.
func notBefore(chain [][]byte) time.Time {
	if len(chain) == 0 {
		return time.Time{}
	}
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return time.Time{}
	}
	return leaf.NotBefore
}
