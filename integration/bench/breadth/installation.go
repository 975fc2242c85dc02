package breadth

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/cookiejar"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/crypto/acme"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/issuer"
)

const teamsPerAgent = 5

// installation is one member with its records and its history, a connected agent, a console, a federated trust domain
// and a PostgreSQL server. Commands run in its directory, which holds the files that they name.
type installation struct {
	dir, bin string
	teams    int

	cluster   *cluster.Cluster
	member    *cluster.Member
	console   *cluster.Process
	http      *http.Client
	binding   *acme.ExternalAccountBinding
	variables map[string]string
	undo      []func()
}

// setUp builds the installation. The caller closes it, also after an error.
func (in *installation) setUp(ctx context.Context) error {
	in.cluster = &cluster.Cluster{Dir: in.dir, Bin: in.bin, TrustDomain: trustDomain}
	in.variables = map[string]string{
		"DIR": in.dir, "TD": td, "NS": td + "/ns/t7", "TODAY": time.Now().UTC().Format(time.DateOnly),
	}
	for _, step := range []func(context.Context) error{
		in.writeFiles, in.startMember, in.addTrust, in.addRecords, in.addAgents, in.addClients,
		in.addACMEClients, in.addDatabases, in.startConsole,
	} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (in *installation) close() {
	for _, undo := range in.undo {
		undo()
	}
	in.cluster.Close()
}

func (in *installation) write(name, content string) error {
	return os.WriteFile(filepath.Join(in.dir, name), []byte(os.Expand(content, in.variable)), 0o600)
}

// writeFiles writes the rows' inputs, and a certificate for the ports that need one from the Web PKI.
func (in *installation) writeFiles(context.Context) error {
	key, _, err := cluster.NewKey()
	if err != nil {
		return err
	}
	template := &x509.Certificate{
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, NotBefore: time.Now(), NotAfter: time.Now().AddDate(1, 0, 0),
	}
	cert, certErr := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	private, keyErr := x509.MarshalPKCS8PrivateKey(key)

	backupKey := make([]byte, 32)
	rand.Read(backupKey)

	const settings = "version: 1\ntrust_domain: " + trustDomain + "\nname: ca-1\nlisten: 127.0.0.1:1\n"
	return errors.Join(certErr, keyErr, writeInputs(in.dir, in.teams),
		in.write("tls.pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}))),
		in.write("tls.key", string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}))),
		in.write("backup.key", hex.EncodeToString(backupKey)), in.write("value", "value"),
		in.write("restored.yaml", settings+"data_dir: $DIR/restored\n"))
}

func (in *installation) startMember(ctx context.Context) (err error) {
	var vault, public, orders string
	for _, address := range []*string{&vault, &public, &orders} {
		if *address, err = cluster.FreeAddress(); err != nil {
			return err
		}
	}
	if in.variables["POSTGRES"], err = cluster.FreeAddress(); err != nil {
		return err
	}
	if err := in.startPostgres(); err != nil {
		return err
	}

	if err := writeHistory(ctx, "ca-1", filepath.Join(in.dir, "ca-1", "data", "audit"), in.teams); err != nil {
		return fmt.Errorf("writing the audit log: %w", err)
	}

	files := fmt.Sprintf("cert_file: %s/tls.pem, key_file: %[1]s/tls.key", in.dir)
	in.cluster.ServerYAML = "audit: {file: {compress: true}}\n" +
		fmt.Sprintf("vault_api: {listen: '%s', %s}\n", vault, files) +
		fmt.Sprintf("public: {listen: '%s', url: 'https://%[1]s', tls: {%s}}\n", public, files) +
		fmt.Sprintf("acme_server: {listen: '%s', url: 'https://%[1]s'}\n", orders)
	if in.member, err = in.cluster.StartMember(ctx); err != nil {
		return err
	}

	in.variables["MEMBER"], in.variables["HEALTH"] = in.member.Address, "http://"+in.member.Health
	in.variables["VAULT"], in.variables["ACME"] = "https://"+vault+"/v1", "https://"+orders
	in.variables["PUBLIC"] = "https://" + public
	return nil
}

// addTrust registers two Kubernetes clusters, two identity providers and a federated trust domain.
func (in *installation) addTrust(ctx context.Context) error {
	for _, name := range []string{"main", "edge", "third", "ci", "sso"} {
		if err := os.Mkdir(filepath.Join(in.dir, name), 0o700); err != nil {
			return err
		}
		tokens, err := issuer.New(filepath.Join(in.dir, name))
		if err != nil {
			return err
		}
		if name == "main" {
			tokens.URL = "https://main.invalid"
			if in.variables["TOKEN"], err = tokens.Token("t7", "a1", "node-1"); err != nil {
				return err
			}
		}
	}

	address, err := cluster.FreeAddress()
	if err != nil {
		return err
	}
	partner := &cluster.Cluster{
		Dir: filepath.Join(in.dir, "partner"), Bin: in.bin, TrustDomain: "partner.org",
		ServerYAML: "public: {listen: '" + address + "'}\n",
	}
	in.undo = append(in.undo, partner.Close)
	if _, err := partner.StartMember(ctx); err != nil {
		return err
	}
	if in.variables["INVITE"], err = partner.Admin(ctx, "federation", "invite"); err != nil {
		return err
	}
	bundle, err := partner.Admin(ctx, "bundle", "show", "--format", "spiffe")

	return errors.Join(err, in.write("partner.json", bundle), in.write("token", "$TOKEN"), in.runAll(ctx,
		"federation accept --no-token $INVITE",
		"kube add main --issuer https://main.invalid --jwks-file main/jwks.json",
		"kube add edge --issuer https://edge.invalid --jwks-file edge/jwks.json "+
			"--default-id /edge/ns/{k8s:ns}/sa/{k8s:sa}",
		"idp add ci --issuer https://ci.invalid --jwks-file ci/jwks.json --require repository_owner_id=4711",
		"idp add sso --issuer https://sso.invalid --jwks-file sso/jwks.json --client-id laptop"))
}

func (in *installation) addRecords(ctx context.Context) error {
	err := in.runAll(ctx, "apply -f all.json"+prune, "secret import -f secrets.json")
	if err != nil {
		return err
	}
	export, err := in.output(ctx, "export")
	if err != nil {
		return err
	}

	// These records are not in the files, and have no owner, so that no row prunes them.
	lines := []string{
		"entry create -s k8s:cluster:main -s k8s:ns:ops -s k8s:sa:ci --id $TD/ops/ci --admin-role operator",
		fmt.Sprint("entry create -s agent:label:host:live -s unix:uid:", os.Getuid(), " --id $TD/live"),
		"secret put live/key -f value", "secret policy set live/ --id $TD/live --can read,list,write",
		"transit create shared", "transit create releases --type ed25519",
	}
	for _, id := range []string{"$TD/live", "$NS/sa/a0"} {
		lines = append(lines, "secret policy set database/ --can read --id "+id,
			"secret policy set transit/ --can encrypt,decrypt,sign,verify,hmac --id "+id)
	}
	return errors.Join(os.WriteFile(filepath.Join(in.dir, "export.yaml"), []byte(export), 0o600),
		in.runAll(ctx, lines...))
}

// addAgents puts agents on record that have gone away, and starts one that stays.
func (in *installation) addAgents(ctx context.Context) error {
	start := func(name string) (*cluster.Agent, error) {
		in.cluster.AgentTokenFlags = []string{"--name", name, "--label", "host=" + name}
		return in.cluster.StartAgent(ctx, "")
	}
	for i := range in.teams / teamsPerAgent {
		agent, err := start(fmt.Sprint("h", i))
		if err != nil {
			return err
		}
		agent.Kill()
	}

	live, err := start("live")
	if err != nil {
		return err
	}
	in.variables["ENDPOINT"] = live.Endpoint()
	return nil
}

// addClients mints the SVIDs of two remote admins, and that of the pod which calls the HTTP ports.
func (in *installation) addClients(ctx context.Context) error {
	err := in.runAll(ctx, "x509 mint --id $TD/ops/ci --write ci-admin --ttl 2h",
		"x509 mint --id $TD/ci/t7 --write team --ttl 2h", "x509 mint --id $NS/sa/a0 --write pod --ttl 2h")
	if err != nil {
		return err
	}
	svid, err := tls.LoadX509KeyPair(filepath.Join(in.dir, "pod", "svid.pem"), filepath.Join(in.dir, "pod", "key.pem"))
	if err != nil {
		return err
	}

	jar, err := cookiejar.New(nil)
	in.http = &http.Client{Jar: jar, Transport: &http.Transport{
		TLSClientConfig: &tls.Config{Certificates: []tls.Certificate{svid}, InsecureSkipVerify: true}, // on loopback
	}}
	return err
}

// startConsole starts a console and opens its session.
func (in *installation) startConsole(ctx context.Context) error {
	output, input, err := os.Pipe()
	if err != nil {
		return err
	}
	in.undo = append(in.undo, func() { output.Close() })
	in.console, err = in.cluster.Start("console", nil, input, filepath.Join(in.bin, "countersign"), "console",
		"--no-open", "--timeout", "5m", "--socket", in.member.Socket)
	input.Close()
	if err != nil {
		return err
	}

	lines := bufio.NewScanner(output)
	for lines.Scan() && !strings.HasPrefix(lines.Text(), "http://") {
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, lines.Text(), nil)
	if err != nil {
		return err
	}
	home, err := in.http.Do(req)
	if err != nil {
		return fmt.Errorf("opening the console's link: %w", err)
	}
	in.variables["CONSOLE"] = home.Request.URL.JoinPath("..").String()
	return home.Body.Close()
}

func restartMember(ctx context.Context, in *installation) error {
	in.member.Stop()
	return in.cluster.RestartMember(ctx, in.member)
}

func addMember(ctx context.Context, in *installation) error {
	in.cluster.ServerYAML = "" // the first member has the other ports
	if _, err := in.cluster.StartMember(ctx); err != nil {
		return err
	}
	return in.cluster.AllVote(ctx)
}

// await calls f until it succeeds, for five minutes at most.
func await(ctx context.Context, f func() error) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	for {
		err := f()
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return errors.Join(err, ctx.Err())
		case <-time.After(50 * time.Millisecond):
		}
	}
}
