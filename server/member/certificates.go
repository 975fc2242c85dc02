package member

import (
	"strings"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/parse/input"
)

// CertificateFile is a file of certificates, and the setting that names it.
type CertificateFile = config.CertificateFile

// CertificateFiles lists the configuration's certificate files.
func CertificateFiles(c *config.Server) []CertificateFile { return c.CertificateFiles() }

// readCAFiles returns the certificates by which this member verifies others, by setting. Other checks report a file
// that cannot be read.
func (m *member) readCAFiles() map[string][]byte {
	files := map[string][]byte{}
	for _, f := range m.c.CertificateFiles() {
		if strings.HasSuffix(f.Setting, "ca_file") {
			files[f.Setting], _ = input.ReadFile(f.Path, input.MaxBytes)
		}
	}
	return files
}
