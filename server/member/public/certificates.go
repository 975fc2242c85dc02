package public

import "crypto/x509"

// WebCertificate returns the certificate that public.listen shows, if it comes from files or by ACME. Of several hosts'
// it is the first to end. It makes no request.
func (p *Ports) WebCertificate() *x509.Certificate {
	if p.acme != nil {
		return p.acme.FirstToEnd()
	}
	return p.shown("public.tls")
}

// VaultAPICertificate returns the certificate that vault_api.listen shows, or nil.
func (p *Ports) VaultAPICertificate() *x509.Certificate { return p.shown("vault_api") }

// ACMEServerCertificate returns the certificate that acme_server.listen shows if it comes from files, or nil.
func (p *Ports) ACMEServerCertificate() *x509.Certificate { return p.shown("acme_server") }

// shown returns what a client would get, which after a bad renewal is not what the file holds.
func (p *Ports) shown(field string) *x509.Certificate {
	if get := p.files[field]; get != nil {
		if c, err := get(nil); err == nil && c != nil {
			return c.Leaf
		}
	}
	return nil
}
