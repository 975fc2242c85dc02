package kube

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/text/shellword"
)

const (
	inCluster          = "in-cluster" // as identity.KubeCluster.Kubeconfig
	maxKubeconfigBytes = 1 << 20
)

// RESTConfig reads a kubeconfig, or takes the pod's own credentials for "in-cluster". It refuses a kubeconfig that does
// not authenticate the API server.
func RESTConfig(kubeconfig string) (*rest.Config, error) {
	cfg, err := serverConfig(kubeconfig)
	if err != nil {
		return nil, err
	}
	if err := takeCredentials(cfg); err != nil {
		return nil, fmt.Errorf("reading kubeconfig %s: %w", kubeconfig, err)
	}
	return cfg, nil
}

// serverConfig is RESTConfig without a look at the credentials.
func serverConfig(kubeconfig string) (*rest.Config, error) {
	cfg, err := loadKubeconfig(kubeconfig)
	if err != nil {
		return nil, err
	}
	host, _, err := rest.DefaultServerUrlFor(cfg)
	switch {
	case err != nil || host.Scheme != "https":
		return nil, fmt.Errorf("the server address in kubeconfig %s must be an https URL", kubeconfig)
	case cfg.Insecure:
		return nil, fmt.Errorf("kubeconfig %s sets insecure-skip-tls-verify, which would let an attacker impersonate "+
			"the API server. Use certificate-authority-data instead", kubeconfig)
	}
	return cfg, nil
}

// loadKubeconfig never quotes the file: a wrong path may lead to a secret.
func loadKubeconfig(path string) (*rest.Config, error) {
	if path == inCluster {
		cfg, err := rest.InClusterConfig()
		if err != nil {
			return nil, fmt.Errorf("cannot load in-cluster credentials (%w). If this member does not run in a pod of "+
				"that cluster, give the path of a kubeconfig", err)
		}
		// The address is internal to the cluster, so an outbound proxy cannot reach it.
		cfg.Proxy = func(*http.Request) (*url.URL, error) { return nil, nil }
		return cfg, nil
	}
	raw, err := readSmall(path)
	if err != nil {
		return nil, fmt.Errorf("cannot read the kubeconfig (%w). The file must exist on each member, and be readable "+
			"by the server's user",
			err)
	}
	cfg, err := parseKubeconfig(path, raw)
	if err == nil {
		err = takeRoots(cfg)
	}
	if err != nil {
		return nil, fmt.Errorf("reading kubeconfig %s: %w", path, err)
	}
	return cfg, nil
}

func readSmall(path string) ([]byte, error) {
	info, err := os.Stat(path) // before opening it: a FIFO would block
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() || info.Size() > maxKubeconfigBytes {
		return nil, fmt.Errorf("cannot use %s, because it is not a regular file of at most %d bytes",
			path, maxKubeconfigBytes)
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxKubeconfigBytes))
}

var yamlLine = regexp.MustCompile(`yaml: (line \d+):`)

func parseKubeconfig(path string, raw []byte) (*rest.Config, error) {
	text, err := textfile.Decode(raw)
	if err != nil {
		return nil, err
	}
	c, err := clientcmd.Load(text)
	if err != nil {
		where := ""
		if m := yamlLine.FindStringSubmatch(err.Error()); m != nil {
			where = " (invalid YAML at " + m[1] + ")"
		}
		return nil, fmt.Errorf("the file is not a valid kubeconfig%s. To see why, run: `kubectl --kubeconfig %s "+
			"version`", where, shellword.Quote(path))
	}
	switch {
	case len(c.Clusters) == 0:
		return nil, errors.New("the kubeconfig defines no cluster")
	case c.CurrentContext == "":
		return nil, fmt.Errorf("the kubeconfig has no current-context. To select one, run: `kubectl --kubeconfig %s "+
			"config use-context NAME`", shellword.Quote(path))
	}
	// Relative paths start at the kubeconfig's folder.
	for _, cluster := range c.Clusters {
		cluster.LocationOfOrigin = path
	}
	for _, user := range c.AuthInfos {
		user.LocationOfOrigin = path
	}
	if err := clientcmd.ResolveLocalPaths(c); err != nil {
		return nil, err
	}
	return clientcmd.NewDefaultClientConfig(*c, &clientcmd.ConfigOverrides{}).ClientConfig()
}

func dataOrFile(data []byte, path string) ([]byte, error) {
	if len(data) > 0 || path == "" {
		return data, nil
	}
	return readSmall(path)
}

// RootsOf returns the PEM certificates by which a kubeconfig verifies its API server, or nil if it cannot be read.
func RootsOf(kubeconfig string) []byte {
	cfg, err := loadKubeconfig(kubeconfig)
	if err != nil {
		return nil
	}
	roots, _ := dataOrFile(cfg.CAData, cfg.CAFile)
	return roots
}

// takeRoots hands client-go the certificates that it would not find by itself. It leaves a file that client-go can read
// in place, so that client-go follows its changes.
func takeRoots(cfg *rest.Config) error {
	raw, err := dataOrFile(cfg.CAData, cfg.CAFile)
	if err != nil || len(raw) == 0 {
		return err
	}
	if _, err := certfile.Pool(raw); err != nil {
		return fmt.Errorf("invalid certificate-authority: %w", err)
	}
	if all, _ := certfile.Portable(raw); !bytes.Equal(all, raw) { // a damaged block costs only its own root
		cfg.CAData, cfg.CAFile = all, ""
	}
	return nil
}

// takeCredentials names the faults that the API server would answer with a bare 401. client-go rereads the files with
// credentials, so a copy in another form would miss their renewal: those files must be plain.
func takeCredentials(cfg *rest.Config) error {
	leaf, err := clientCertificate(cfg.TLSClientConfig)
	if err != nil {
		return err
	}
	if leaf == nil && cfg.BearerTokenFile != "" {
		raw, err := readSmall(cfg.BearerTokenFile)
		token, notText := textfile.Value(raw)
		if err == nil && (notText != nil || !bytes.Equal(token, bytes.TrimSpace(raw))) {
			return fmt.Errorf("the tokenFile %s %s", cfg.BearerTokenFile, notPlain)
		}
	}
	if leaf != nil && cfg.ExecProvider == nil && cfg.AuthProvider == nil { // a plugin needs the 401 to renew its token
		files := cfg.TLSClientConfig
		cfg.Wrap(func(next http.RoundTripper) http.RoundTripper { return explainRefusal{next, files} })
	}
	return nil
}

// clientCertificate returns nil if there is none.
func clientCertificate(c rest.TLSClientConfig) (*x509.Certificate, error) {
	cert, err1 := dataOrFile(c.CertData, c.CertFile)
	key, err2 := dataOrFile(c.KeyData, c.KeyFile)
	if err := cmp.Or(err1, err2); err != nil || len(cert) == 0 || len(key) == 0 {
		return nil, err
	}
	pair, err := certfile.KeyPair(cert, key)
	if err != nil {
		return nil, fmt.Errorf("invalid client-certificate or client-key: %w", err)
	}
	if _, err := tls.X509KeyPair(cert, key); err != nil {
		return nil, errors.New("the client-certificate or client-key " + notPlain)
	}
	return pair.Leaf, nil
}

// explainRefusal names a client certificate that is out of date, once the API server has answered 401. The dates alone
// refuse nothing: this machine's clock may be wrong, or another credential may be accepted.
type explainRefusal struct {
	next  http.RoundTripper
	files rest.TLSClientConfig
}

func (e explainRefusal) RoundTrip(req *http.Request) (*http.Response, error) {
	res, err := e.next.RoundTrip(req)
	if err != nil || res.StatusCode != http.StatusUnauthorized {
		return res, err
	}
	if leaf, _ := clientCertificate(e.files); leaf != nil { // without one, the bare 401 stays
		if err := certfile.CheckDates(leaf, time.Now()); err != nil {
			res.Body.Close()
			return nil, apierrors.NewUnauthorized("the kubeconfig's client-certificate was rejected: " + err.Error())
		}
	}
	return res, nil
}

const notPlain = "has an encoding that the Kubernetes client cannot read. Save it as UTF-8 without a byte-order mark"
