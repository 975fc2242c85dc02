package kubejoin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

const (
	// readTimeout keeps a cluster that is gone from holding up a command.
	readTimeout = "--request-timeout=15s"
	// loginTimeout replaces it where a plugin logs in, because kubectl counts the person's time as the request's.
	loginTimeout = "--request-timeout=5m"
)

// ErrUnreachable is wrapped if kubectl gets no answer from the cluster, which may be gone.
var ErrUnreachable = errors.New("kubectl cannot reach the cluster")

// ErrWrongContext is wrapped beside ErrUnreachable if the context cannot be read, or seems to be another cluster's.
// That may be a mistake, or a tool has deleted the context together with its cluster.
var ErrWrongContext = errors.New("check --kube-context")

// endpoint is what the kubeconfig says of the API server.
type endpoint struct {
	Server   string `json:"server"`
	Name     string `json:"tls-server-name"`
	CA       []byte `json:"certificate-authority-data"`
	Insecure bool   `json:"insecure-skip-tls-verify"`
}

// pathOf returns the path below which a proxy serves an API server, such as Rancher's /k8s/clusters/ID.
func pathOf(server string) string {
	u, err := url.Parse(server)
	if err != nil {
		return ""
	}
	return strings.TrimSuffix(u.EscapedPath(), "/")
}

// LogIn runs the context's login plugin, if it has one. It is for a later kubectl that has no terminal.
func (c *Cluster) LogIn(ctx context.Context) error {
	if err := c.readKubeconfig(ctx); err != nil || !c.hasPlugin {
		return err
	}
	return c.askVersion(ctx)
}

// connect reads the kubeconfig and makes the first request. Unless the login fails, its error wraps ErrUnreachable.
func (c *Cluster) connect(ctx context.Context) error {
	if err := c.readKubeconfig(ctx); err != nil {
		return fmt.Errorf("%w: %w: %w", ErrUnreachable, err, ErrWrongContext)
	}
	err := c.askVersion(ctx)
	if err == nil || isLoginFailure(err) {
		return err
	}
	return fmt.Errorf("%w: %w", ErrUnreachable, err)
}

// isLoginFailure goes by kubectl's words, because all of its failures have the same exit code.
func isLoginFailure(err error) bool {
	return slices.ContainsFunc([]string{"getting credentials", "must be logged in"}, func(words string) bool {
		return strings.Contains(err.Error(), words)
	})
}

func (c *Cluster) readKubeconfig(ctx context.Context) error {
	plugin, err := c.run(ctx, nil, "config", "view", "--minify", "--output=jsonpath={.users[*].user.exec.command}")
	if err != nil {
		return err
	}
	c.hasPlugin = len(bytes.TrimSpace(plugin)) > 0
	return c.read(ctx, &c.api, "config", "view", "--minify", "--flatten", "--output=jsonpath={.clusters[0].cluster}")
}

// askVersion makes one request, where any other command of kubectl would repeat its discovery several times.
func (c *Cluster) askVersion(ctx context.Context) error {
	var version struct{ GitVersion string }
	// Older releases of kubectl drop the path of the server's URL from get --raw, and newer ones add it. The longer
	// form comes first, because a proxy may answer the shorter one for another cluster.
	c.rawPrefix = pathOf(c.api.Server)
	err := c.readPath(ctx, &version, "/version")
	if err != nil && c.rawPrefix != "" && strings.Contains(err.Error(), "Error from server") {
		c.rawPrefix = ""
		err = c.readPath(ctx, &version, "/version")
	}
	c.version = version.GitVersion
	return err
}

// readPath decodes what the API server has at a path.
func (c *Cluster) readPath(ctx context.Context, out any, path string) error {
	return c.read(ctx, out, "get", "--raw="+c.rawPrefix+path)
}

// ask is run for a command that waits for nothing but the API server.
func (c *Cluster) ask(ctx context.Context, args ...string) ([]byte, error) {
	timeout := readTimeout
	if c.hasPlugin {
		timeout = loginTimeout
	}
	return c.run(ctx, nil, append(args, timeout)...)
}

// ownCA returns the CA that the cluster publishes to its pods.
func (c *Cluster) ownCA(ctx context.Context) ([]byte, error) {
	var published struct{ Data map[string]string }
	err := c.read(ctx, &published, "get", "configmap", rootCA, "--namespace=default", "--ignore-not-found",
		"--output=json")
	if err == nil && published.Data["ca.crt"] == "" {
		err = fmt.Errorf("%w: kubectl context %s connects through a proxy, so the CA of --api-server is unknown. "+
			"Give the CA with --ca-file", identity.ErrInvalid, c.Context)
	}
	return []byte(published.Data["ca.crt"]), err
}

// readIssuer returns the issuer of the cluster's tokens.
func (c *Cluster) readIssuer(ctx context.Context) (string, error) {
	var discovery struct{ Issuer string }
	err := c.readPath(ctx, &discovery, "/.well-known/openid-configuration")
	if err != nil && strings.Contains(err.Error(), "(NotFound)") {
		err = fmt.Errorf("%w. The API server publishes its token keys only if its first --service-account-issuer is "+
			"an https URL. Add one before the current issuer, such as https://kubernetes.default.svc", err)
	}
	return discovery.Issuer, err
}
