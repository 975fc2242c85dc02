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
			bad("Kubernetes cluster %q cannot have an API server address, because it was not joined with "+
				"\"countersign kube join NAME\". Use that command, or remove the address", k.Name)
		}
		return
	}
	const most = 1024
	if u, err := url.Parse(k.APIServer); err != nil || u.Scheme != "https" || u.Hostname() == "" || u.User != nil ||
		u.RawQuery != "" || u.Fragment != "" || len(k.APIServer) > most {
		bad("Kubernetes cluster %q: API server %.200q must have the form https://HOST[:PORT]. Use \"countersign kube "+
			"join NAME\" to register it",
			k.Name, RedactURL(k.APIServer))
	}
	if len(k.APIServerName) > most || Printable(k.APIServerName) != k.APIServerName {
		bad("the API server name of Kubernetes cluster %q is not a valid host name", k.Name)
	}
	if len(k.JWKS) > 0 || k.JWKSURL != "" || k.TokenReview {
		bad("Kubernetes cluster %q cannot have a JWKS, JWKS URL or TokenReview setting. It was registered with "+
			"\"countersign kube join NAME\", so its token signing keys come from its API server", k.Name)
	}
}
