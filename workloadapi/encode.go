package workloadapi

import (
	"bytes"
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"weak"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	protobuf "google.golang.org/protobuf/proto"

	"countersign.io/countersign/api/bundledoc"
	"countersign.io/countersign/identity"
)

// message is a response in wire format, encoded once for all its recipients.
type message struct {
	data   []byte
	digest digest // a stream sends no two messages in a row with the same one
}

type digest [sha256.Size]byte

func encode(m protobuf.Message) (*message, error) {
	data, err := protobuf.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("encoding a response: %w", err)
	}
	return &message{data, sha256.Sum256(data)}, nil
}

// codec is gRPC's protobuf codec, except that it passes encoded messages through.
type codec struct{ encoding.CodecV2 }

func newCodec() codec { return codec{encoding.GetCodecV2(proto.Name)} }

func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	if m, ok := v.(*message); ok {
		return mem.BufferSlice{mem.SliceBuffer(m.data)}, nil
	}
	return c.CodecV2.Marshal(v)
}

// views caches the encodings of each update and bundle for as long as that value is reachable.
type views struct {
	updates cache[identity.Update, updateView]
	bundles cache[identity.Bundle, bundleView]
}

// cache maps a pointer to data derived from its value, which must not change. An entry is dropped when the value is
// garbage collected.
type cache[K, V any] struct{ m sync.Map } // weak.Pointer[K] -> *V

func (c *cache[K, V]) of(k *K, fresh func(*K) *V) *V {
	key := weak.Make(k)
	if v, ok := c.m.Load(key); ok {
		return v.(*V)
	}
	v, found := c.m.LoadOrStore(key, fresh(k))
	if !found {
		runtime.AddCleanup(k, func(key weak.Pointer[K]) { c.m.Delete(key) }, key)
	}
	return v.(*V)
}

// updateView holds the responses for one update. It must not point at the update, which would then never be collected.
type updateView struct {
	x509, x509Bundles, jwtBundles, witBundles lazy
}

// lazy makes one response on first use.
type lazy struct {
	once sync.Once
	m    *message
	err  error
}

func (l *lazy) get(u *identity.Update, fresh func(*identity.Update) (protobuf.Message, error)) (*message, error) {
	l.once.Do(func() { l.fill(u, fresh) })
	return l.m, l.err
}

func (l *lazy) fill(u *identity.Update, fresh func(*identity.Update) (protobuf.Message, error)) {
	var m protobuf.Message
	if m, l.err = fresh(u); l.err == nil {
		l.m, l.err = encode(m)
	}
}

// getKeys is get for bundle documents with the keys that keysOf returns. The digest leaves out their sequences, which
// every restart of the members raises, so that no program reloads the keys that it has.
func (l *lazy) getKeys(u *identity.Update, keysOf func(*identity.Bundle) map[string][]byte,
	fresh func(*identity.Update) (protobuf.Message, error)) (*message, error) {
	l.once.Do(func() {
		l.fill(u, fresh)
		if l.err != nil {
			return
		}
		h := sha256.New()
		for _, td := range slices.SortedFunc(maps.Keys(u.Bundles), spiffeid.TrustDomain.Compare) {
			b := u.Bundles[td]
			fmt.Fprintf(h, "%q %d %x\n", td.Name(), b.RefreshHint, keysOf(b)) // fmt sorts a map by its keys
		}
		l.m.digest = digest(h.Sum(nil))
	})
	return l.m, l.err
}

func (v *views) update(u *identity.Update) *updateView {
	return v.updates.of(u, func(*identity.Update) *updateView { return new(updateView) })
}

// x509 is the answer to FetchX509SVID (Workload API section 5.2.1).
func (v *views) x509(u *identity.Update) (*message, error) { return v.x509After(nil, u) }

// x509Stream returns x509 for the successive updates of one stream. It checks each SVID once, although the SVID is sent
// again whenever another SVID or a bundle changes. The result is not safe for concurrent use.
func (v *views) x509Stream() func(*identity.Update) (*message, error) {
	var checked []identity.X509SVID
	return func(u *identity.Update) (*message, error) {
		m, err := v.x509After(checked, u)
		if err == nil {
			checked = u.SVIDs
		}
		return m, err
	}
}

// x509After is x509 for a caller that knows some SVIDs to have passed checkSVID.
func (v *views) x509After(checked []identity.X509SVID, u *identity.Update) (*message, error) {
	return v.update(u).x509.get(u, func(u *identity.Update) (protobuf.Message, error) {
		resp := &workload.X509SVIDResponse{FederatedBundles: map[string][]byte{}}
		hints, own := uniqueHints{}, map[spiffeid.TrustDomain][]byte{}
		for i := range u.SVIDs {
			svid := &u.SVIDs[i]
			if err := checkIfNew(svid, checked); err != nil {
				return nil, fmt.Errorf("serving the X.509-SVID %s: %w", svid.ID, err)
			}
			td := svid.ID.TrustDomain()
			if own[td] == nil {
				bundle, err := authorities(u, td)
				if err != nil {
					return nil, err
				}
				own[td] = bundle
			}
			resp.Svids = append(resp.Svids, &workload.X509SVID{
				SpiffeId: svid.ID.String(), X509Svid: bytes.Join(svid.Chain, nil), X509SvidKey: svid.Key,
				Bundle: own[td], Hint: hints.claimHint(svid.Hint),
			})
		}
		for td, b := range u.Bundles {
			if own[td] == nil && len(b.X509) > 0 { // some clients refuse the whole answer for an empty one
				resp.FederatedBundles[td.IDString()] = bytes.Join(b.X509, nil)
			}
		}
		return resp, nil
	})
}

// x509OwnRoots is x509 without SPIRE's roots, for a caller that verifies members.
func (v *views) x509OwnRoots(u *identity.Update) (*message, error) {
	return v.x509(withBundles(u, (*identity.Bundle).WithoutSPIRE))
}

// x509JSONRoots is x509Bundles without the roots that are held back, for a caller that writes a bundle map.
func (v *views) x509JSONRoots(u *identity.Update) (*message, error) {
	return v.x509Bundles(withBundles(u, (*identity.Bundle).ForJSON))
}

// withBundles returns an update with a part of each bundle.
func withBundles(u *identity.Update, part func(*identity.Bundle) *identity.Bundle) *identity.Update {
	out := &identity.Update{SVIDs: u.SVIDs, Bundles: map[spiffeid.TrustDomain]*identity.Bundle{}}
	for td, b := range u.Bundles {
		out.Bundles[td] = part(b)
	}
	return out
}

// x509Bundles is the answer to FetchX509Bundles (Workload API section 5.2.2).
func (v *views) x509Bundles(u *identity.Update) (*message, error) {
	return v.update(u).x509Bundles.get(u, func(u *identity.Update) (protobuf.Message, error) {
		resp := &workload.X509BundlesResponse{Bundles: map[string][]byte{}}
		for td, b := range u.Bundles {
			if len(b.X509) > 0 {
				resp.Bundles[td.IDString()] = bytes.Join(b.X509, nil)
			}
		}
		_, err := authorities(u, u.SVIDs[0].ID.TrustDomain())
		return resp, err
	})
}

// jwtBundles is the answer to FetchJWTBundles (Workload API section 6.2.2).
func (v *views) jwtBundles(u *identity.Update) (*message, error) {
	keysOf := func(b *identity.Bundle) map[string][]byte { return b.ForJSON().JWT }
	return v.update(u).jwtBundles.getKeys(u, keysOf, func(u *identity.Update) (protobuf.Message, error) {
		resp := &workload.JWTBundlesResponse{Bundles: map[string][]byte{}}
		for td, b := range u.Bundles {
			view := v.bundle(b)
			if view.err != nil {
				return nil, view.err
			}
			resp.Bundles[td.IDString()] = view.jwks
		}
		_, err := authorities(u, u.SVIDs[0].ID.TrustDomain())
		return resp, err
	})
}

// authorities returns the X.509 bundle of the SVIDs' trust domain. The SVIDs are useless without it.
func authorities(u *identity.Update, td spiffeid.TrustDomain) ([]byte, error) {
	b := u.Bundles[td]
	if b == nil || len(b.X509) == 0 {
		return nil, fmt.Errorf("%w: the agent has not received the bundle of trust domain %q yet",
			identity.ErrUnavailable, td.Name())
	}
	return bytes.Join(b.X509, nil), nil
}

// checkIfNew is checkSVID, unless the same SVID is among those that have passed it.
func checkIfNew(s *identity.X509SVID, checked []identity.X509SVID) error {
	for i := range checked {
		old := &checked[i]
		if old.ID == s.ID && bytes.Equal(old.Key, s.Key) && slices.EqualFunc(old.Chain, s.Chain, bytes.Equal) {
			return nil
		}
	}
	return checkSVID(s)
}

// checkSVID refuses to serve what a client would have to refuse (X509-SVID sections 2 and 5.2), so that a fault
// shows here and not in every workload.
func checkSVID(s *identity.X509SVID) error {
	if len(s.Chain) == 0 || len(s.Key) == 0 {
		return errors.New("the SVID has no certificate or no key")
	}
	leaf, err := x509.ParseCertificate(s.Chain[0])
	switch {
	case err != nil:
		return fmt.Errorf("parsing the SVID's certificate: %w", err)
	case len(leaf.URIs) != 1:
		return fmt.Errorf("the issued certificate is not a valid SVID (it has %d URI SANs, expected exactly one). "+
			"Report this as a bug in Countersign", len(leaf.URIs))
	case leaf.URIs[0].String() != s.ID.String():
		return fmt.Errorf("the SVID's ID does not match its certificate, which has the SPIFFE ID %q", leaf.URIs[0])
	case leaf.IsCA || leaf.KeyUsage&(x509.KeyUsageCertSign|x509.KeyUsageCRLSign) != 0:
		return errors.New("the certificate is a CA certificate, not a leaf")
	}
	return nil
}

// uniqueHints keeps hints unique within a response (Workload API section 5.2.1). The first SVID with a hint keeps it.
type uniqueHints map[string]bool

func (h uniqueHints) claimHint(hint string) string {
	if h[hint] {
		return ""
	}
	h[hint] = true
	return hint
}

// bundleView holds the data derived from one bundle.
type bundleView struct {
	jwks []byte // its JWT keys alone
	keys map[string]crypto.PublicKey
	err  error
}

func (v *views) bundle(b *identity.Bundle) *bundleView {
	return v.bundles.of(b, func(b *identity.Bundle) *bundleView {
		jwks, err := bundledoc.MarshalJWKS(b, bundledoc.JWKs(bundledoc.JWTKeys(b.ForJSON())))
		return &bundleView{jwks, bundledoc.JWTKeys(b), err}
	})
}
