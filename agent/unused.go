package agent

import (
	"crypto/x509"
	"errors"
	"fmt"
	"path"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/attestor/node"
)

// A restarted agent goes on with its saved SVID, even if it now has another credential. Attesting would give it another
// ID, and take the identities of entries that select the old one, although the cause may only be a renewed certificate
// file. So the agent reports that the credential is unused, and leaves the moment of the change to the operator.

// describedCredential is a Credential with a setting that the agent's ID does not show, such as a TPM's device. The
// agent saves a hash of that setting when it attests.
type describedCredential interface {
	Describe() (kind, setting string)
}

// saveCredential lets the next process notice that its credential is not c, with which the agent has just attested.
func (a *Agent) saveCredential(c Credential) {
	var setting string
	switch c := c.(type) {
	case describedCredential:
		_, setting = c.Describe()
	case *joinToken:
		if token, err := c.read(); err == nil && a.cfg.KeyFile == "" { // otherwise the key file has its hash
			setting = token.Secret
		}
	}
	if a.dir == nil || setting == "" {
		return
	}
	if err := a.dir.SaveCredential(a.own.Load().ID, setting); err != nil {
		a.log.Warn("could not record which credential the agent used, so it cannot tell after a restart whether the "+
			"attest setting has changed", "error", err)
	}
}

// reportUnusedCredential warns if the configured credential is not the one behind the restored SVID.
func (a *Agent) reportUnusedCredential() {
	o := a.own.Load()
	if o == nil {
		return
	}
	var note string
	switch differs, err := a.credentialDiffers(o.ID); {
	case err != nil: // deleting the saved identity would now lock the agent out
		note = fmt.Sprintf("the credential in the attest setting is not in use, and could not be loaded when the "+
			"agent started (%v). The agent keeps its saved identity %s, but needs the credential after a reboot. "+
			"Repair the credential, and restart the agent", err, o.ID)
	case differs:
		note = fmt.Sprintf("the credential in the attest setting (%s) has changed and is not in use. The agent keeps "+
			"its saved identity %s until it has to attest again, for example after a reboot. If it then gets a new "+
			"ID, entries that select the old agent:id stop matching. To use the new credential now, stop the agent, "+
			"delete %s, and start the agent", a.cfg.Credential, o.ID, a.dir.OwnPath())
	default:
		return
	}
	a.unusedCredential.Store(&note)
	a.log.Warn("the agent is not using its configured credential", "reason", note)
}

// credentialDiffers reports whether the agent with the ID is known to have attested with another credential. It returns
// an error if the node's certificate cannot be loaded. A join token may be missing, as it is needed only once.
func (a *Agent) credentialDiffers(id spiffeid.ID) (bool, error) {
	kind := node.KindOf(id)
	switch c := a.cfg.Credential.(type) {
	case *joinToken:
		token, err := c.read()
		another := err == nil && (a.keyFile.SpentAnother(token.Secret) || a.dir.CredentialDiffers(id, token.Secret))
		return kind != node.KindJoin || another, nil
	case describedCredential:
		configured, setting := c.Describe()
		return kind != configured || a.dir.CredentialDiffers(id, setting), nil
	case *cloudInstance:
		return kind != c.cloud, nil
	case *prover:
		switch p := c.Prover.(type) {
		case *node.KubeProver:
			return kind != node.KindKube || (p.Cluster != "" && path.Base(path.Dir(id.Path())) != p.Cluster), nil
		case *node.X509PopProver:
			fingerprint, err := certificateFingerprint(p)
			return kind != node.KindX509Pop || fingerprint != path.Base(id.Path()), err
		}
	}
	return false, nil
}

// certificateFingerprint returns the fingerprint that node.VerifyX509Pop would put into the agent's ID.
func certificateFingerprint(p *node.X509PopProver) (string, error) {
	chain, _, err := p.Load()
	if err != nil {
		return "", err
	}
	if len(chain) == 0 {
		return "", errors.New("the node's certificate chain is empty")
	}
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return "", fmt.Errorf("parsing the node's certificate: %w", err)
	}
	return node.X509PopFingerprint(leaf), nil
}
