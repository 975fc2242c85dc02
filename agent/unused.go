package agent

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"path"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/attestor/node"
)

// A restarted agent goes on with its saved SVID, even if it now has another credential. Attesting would give it another
// ID, and take the identities of entries that select the old one, although the cause may only be a renewed certificate
// file. So the agent reports that the credential is unused, and leaves the moment of the change to the operator.

// reportUnusedCredential warns if the configured credential is not the one behind the restored SVID.
func (a *Agent) reportUnusedCredential() {
	o := a.own.Load()
	if o == nil || !a.credentialDiffers(o.ID) {
		return
	}
	note := fmt.Sprintf("the credential in the attest setting (%s) has changed and is not in use. The agent keeps "+
		"its saved identity %s until it has to attest again, for example after a reboot. To use the new credential "+
		"now, stop the agent, delete %s, and start the agent", a.cfg.Credential, o.ID, a.dir.OwnPath())
	a.unusedCredential.Store(&note)
	a.log.Warn("the agent is not using its configured credential", "reason", note)
}

// credentialDiffers reports whether the agent with the ID is known to have attested with another credential.
func (a *Agent) credentialDiffers(id spiffeid.ID) bool {
	kind := node.KindOf(id)
	switch c := a.cfg.Credential.(type) {
	case *joinToken:
		token, err := c.read()
		return kind != node.KindJoin || (err == nil && a.keyFile.SpentAnother(token.Secret))
	case *cloudInstance:
		return kind != c.cloud
	case *prover:
		switch p := c.Prover.(type) {
		case *node.KubeProver:
			return kind != node.KindKube || (p.Cluster != "" && path.Base(path.Dir(id.Path())) != p.Cluster)
		case *node.X509PopProver:
			return kind != node.KindX509Pop || certificateDiffers(p, path.Base(id.Path()))
		case interface{ Kind() string }:
			return kind != p.Kind()
		}
	}
	return false
}

// certificateDiffers compares a node's certificate with the fingerprint that node.VerifyX509Pop has put into its ID.
// The agent cannot have attested with files that are unreadable.
func certificateDiffers(p *node.X509PopProver, fingerprint string) bool {
	chain, _, err := p.Load()
	if err != nil || len(chain) == 0 {
		return true
	}
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return true
	}
	sum := sha256.Sum256(leaf.RawTBSCertificate)
	return hex.EncodeToString(sum[:]) != fingerprint
}
