package member

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/membership"
	"countersign.io/countersign/store/seal"
)

// maxKeyring bounds another member's answer: a full keyring has some 36 KiB.
const maxKeyring = 64 << 10

// sealing gives the server access to the data keys.
func (m *member) sealing() membership.Sealing {
	return membership.Sealing{
		Seal: m.sealForAll, Keyring: func() ([]byte, error) { return m.data.Keyring.Plain(), nil },
		Keys: m.data.DataKeys, Active: m.data.Keyring.Active, TermOf: seal.TermOf,
		Open: m.data.Keyring.Open, Retain: m.data.RetainKeys, Rewrap: m.rewrap, Fetch: m.fetchKeyring,
		Trouble: m.sealTrouble,
	}
}

// sealForAll seals a value for replication under the data key that the state calls active. The keyring of a member that
// has just started may still have another key active.
func (m *member) sealForAll(plaintext, ad []byte) ([]byte, error) {
	for _, t := range m.store.SealTerms() {
		if t.State != identity.SealActive {
			continue
		}
		if err := m.data.Keyring.Activate(t.Number); err != nil {
			return nil, fmt.Errorf("%w: this member has not yet fetched the active data encryption key from the "+
				"other members: %w",
				identity.ErrUnavailable, err)
		}
	}
	return m.data.Keyring.Seal(plaintext, ad)
}

// openUndropped opens a value that a client kept, unless the cluster has dropped its data key. The keyring loses that
// key only once its file is rewritten, which is later, and can fail.
func (m *member) openUndropped(ciphertext, ad []byte) ([]byte, error) {
	number, _ := seal.TermOf(ciphertext)
	terms := m.store.SealTerms()
	if len(terms) > 0 && !slices.ContainsFunc(terms, func(t identity.SealTerm) bool { return t.Number == number }) {
		return nil, fmt.Errorf("the token or value in the request is no longer usable. It needs data encryption key "+
			"%d, which the cluster does not have: %w", number, seal.ErrOpen)
	}
	return m.data.Keyring.Open(ciphertext, ad)
}

// fetchKeyring asks the given member for its data keys.
func (m *member) fetchKeyring(ctx context.Context, from identity.Member) ([]byte, error) {
	conn, err := m.dialMember(ctx, from)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	res, err := memberv1.NewMemberClient(conn).Keyring(ctx, &memberv1.KeyringRequest{},
		grpc.MaxCallRecvMsgSize(maxKeyring))
	if err != nil {
		return nil, api.FromStatus(err)
	}
	return res.Keyring, nil
}
