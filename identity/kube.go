package identity

import (
	"bytes"
	"net/url"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// KubeconfigJoined is the Kubeconfig of a cluster that was joined: the members reach its API server with a token that
// they hold themselves. It needs level 5.
const KubeconfigJoined = "joined"

// KubeCredential is what the members hold for a joined cluster. The leader keeps it current.
type KubeCredential struct {
	Account     string    `json:"account"` // the token's "namespace/serviceaccount"
	SealedToken []byte    `json:"sealed_token"`
	IssuedAt    time.Time `json:"issued_at"`
	ExpiresAt   time.Time `json:"expires_at"`
	// JWKS is what the API server published last, for a member that cannot ask it.
	JWKS []byte `json:"jwks,omitempty"`
}

// Joined reports whether the members reach the cluster's API server with a token of their own.
func (k *KubeCluster) Joined() bool { return k.Kubeconfig == KubeconfigJoined }

// TokenAD returns the additional data of the cluster's sealed token.
func (k *KubeCluster) TokenAD(td spiffeid.TrustDomain) []byte {
	return SealedAD(td, "kube_cluster", k.Name, "token")
}

// SameAPIServer reports whether both are joined at the same address with the same CA. Only then may the token of one be
// used for the other.
func (k *KubeCluster) SameAPIServer(o *KubeCluster) bool {
	return k.Joined() && o.Joined() && k.APIServer == o.APIServer && k.APIServerName == o.APIServerName &&
		bytes.Equal(k.CAPEM, o.CAPEM)
}

func checkJoined(k *KubeCluster, bad func(format string, args ...any)) {
	if !k.Joined() {
		if k.APIServer != "" || k.APIServerName != "" {
			bad("kube cluster %q: only one with kubeconfig %s has the address of an API server",
				k.Name, KubeconfigJoined)
		}
		return
	}
	const most = 1024
	if u, err := url.Parse(k.APIServer); err != nil || u.Scheme != "https" || u.Hostname() == "" || u.User != nil ||
		u.RawQuery != "" || u.Fragment != "" || len(k.APIServer) > most {
		bad("kube cluster %q: API server %.200q: want https://HOST[:PORT], as countersign kube join NAME registers it",
			k.Name, RedactURL(k.APIServer))
	}
	if len(k.APIServerName) > most || Printable(k.APIServerName) != k.APIServerName {
		bad("kube cluster %q: the name of its API server is not a host name", k.Name)
	}
	if len(k.JWKS) > 0 || k.JWKSURL != "" || k.TokenReview {
		bad("kube cluster %q is joined, so the keys that its API server publishes verify its tokens: "+
			"give no JWKS, JWKS URL or TokenReview", k.Name)
	}
}
