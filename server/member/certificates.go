package member

import (
	"countersign.io/countersign/config"
)

// CertificateFile is a file of certificates, and the setting that names it.
type CertificateFile = config.CertificateFile

// CertificateFiles lists the configuration's certificate files.
func CertificateFiles(c *config.Server) []CertificateFile { return c.CertificateFiles() }
