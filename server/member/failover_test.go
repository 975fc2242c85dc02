package member

import (
	"crypto/x509"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/protobuf/proto"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest/failovertest"
	"countersign.io/countersign/store/seal"
)

func admitMember(c *failovertest.Cluster, _ func(proto.Message) error) (proto.Message, error) {
	keyring, err := seal.NewKeyring()
	if err != nil {
		return nil, err
	}
	return &memberv1.JoinResponse{
		TrustDomain: c.Bundle.TrustDomain.Name(), Keyring: keyring.Plain(), Authorities: []byte("[]"),
	}, nil
}

func TestFailoverOfAJoinByToken(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{
		MovesOn: []failovertest.Fault{failovertest.Hung, failovertest.Unavailable},
		Answer:  admitMember,
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			secret, _ := node.NewSecret()
			token, err := node.FormatToken(node.Token{
				Addresses: c.Addresses, Pin: c.Pin, Secret: secret, Purpose: identity.JoinServer,
			})
			if err != nil {
				t.Fatal(err)
			}
			d, f, _ := newTestFormer(t, "countersign-1", nil)
			m := &member{c: f.c}
			m.c.JoinTokenFile = filepath.Join(t.TempDir(), "token")
			if err := os.WriteFile(m.c.JoinTokenFile, []byte(token), 0o600); err != nil {
				t.Fatal(err)
			}
			c.Attach(&m.dialer)
			_, err = m.joinByToken(t.Context(), d)
			return err
		},
	})
}

func TestFailoverOfAJoinByPod(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{
		MovesOn: []failovertest.Fault{failovertest.Hung, failovertest.Unavailable, failovertest.WrongClock},
		Answer:  admitMember,
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			d, f, _ := newTestFormer(t, "countersign-1", &fakeFormHome{}, c.Addresses...)
			c.Attach(&f.dialer)
			_, err := f.joinByPod(t.Context(), d, []*x509.Certificate{c.Root})
			return err
		},
	})
}
