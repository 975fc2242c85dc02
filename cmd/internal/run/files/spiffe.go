package files

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/files"
)

// completeSPIFFE checks a folder with the layout spiffe, and lists its one secret file for the code that guards keys.
// The trust bundles are not known before the agent answers.
func (d *folder) completeSPIFFE(f *faults) {
	if len(d.Files) > 0 || d.WhenEnded != "" {
		f.add("files and when_ended cannot be used with layout %s, because the standard defines both. Remove them, "+
			"or give the other files their own directory", d.Layout)
	}

	credential := file{Name: files.CredentialBundle, Format: "pem", Holds: []string{"key", "chain"}}
	if d.Group != "" {
		credential.Mode = "0640"
	}
	d.Files = []file{credential}
}

// planSPIFFE completes a plan for the layout spiffe.
func (k *keeper) planSPIFFE(p *plan) error {
	svid := p.from.svid
	key, err := x509.MarshalPKCS8PrivateKey(svid.PrivateKey)
	if err != nil {
		return fmt.Errorf("encoding the private key: %w", err)
	}
	defer clear(key)
	bundles := map[spiffeid.TrustDomain]*identity.Bundle{}
	for _, b := range p.from.x509.Bundles() {
		bundles[b.TrustDomain()] = &identity.Bundle{X509: rawOf(b.X509Authorities())}
	}

	credential := &identity.X509SVID{ID: svid.ID, Key: key, Chain: rawOf(svid.Certificates)}
	list, err := k.dirs[0].CredentialFolder(credential, bundles, k.Files[0].mode, k.showsDecisions(p.from))
	if err != nil {
		return fmt.Errorf("%w: %w", errWriting, err)
	}
	p.files, p.endsAt = map[string][]files.File{k.Path: list}, svid.Certificates[0].NotAfter
	return nil
}

func rawOf(certs []*x509.Certificate) (raw [][]byte) {
	for _, c := range certs {
		raw = append(raw, c.Raw)
	}
	return raw
}

// isWithdrawn reports whether there is evidence that a decision has taken the folder's identity. m and err are from
// feed.material.
//
// A long outage can end an identity too, so a denial counts only if the agent says that a member has decided it. An
// answer with other SVIDs gives no reason for the missing one. It counts only while that SVID is valid, because the
// agent also leaves out one that has expired.
func (k *keeper) isWithdrawn(m material, err error) bool {
	if !errors.Is(err, errEnded) || !k.showsDecisions(m) {
		return false
	}
	if m.answer == nil {
		return errors.Is(err, errcode.ErrDecided)
	}
	return time.Now().Before(k.plan.endsAt) || k.dirs[0].IsUnexpired(files.CredentialBundle)
}

// showsDecisions reports whether a decision can be told from what m lacks. If the agent has not found all selectors, as
// after a start during an outage of LDAP, an entry may simply fail to match. Some processes never have them all, such
// as those of a user without a name. So such an answer counts only if the files were written for the same selectors.
func (k *keeper) showsDecisions(m material) bool { return m.partial == "" || m.partial == k.partial }

// feedKey is the context key by which WithHeaders finds the feed.
type feedKey struct{}

// WithHeaders lets Run read the header of its stream of X.509-SVIDs, which go-spiffe does not pass on.
func WithHeaders() grpc.DialOption {
	return grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
		method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, opts...)
		if f, ok := ctx.Value(feedKey{}).(*feed); ok {
			f.stream = stream
		}
		return stream, err
	})
}

// partialOf returns the header api.PartialKey, or "". It does not block once the stream has answered or ended.
func partialOf(stream grpc.ClientStream) string {
	if stream == nil {
		return ""
	}
	header, _ := stream.Header() // the watch reports the stream's errors
	return cmp.Or(header.Get(api.PartialKey)...)
}

// redact empties the files, and has the program read them again.
func (k *keeper) redact() error {
	changed, err := k.dirs[0].Redact()
	if changed {
		k.log.Warn("emptied the files, because this process has lost the identity")
		k.reloads.changed(0)
	}
	return err
}
