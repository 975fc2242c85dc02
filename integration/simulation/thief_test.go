package simulation

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
)

// The thief has a copy of every credential that was issued in the simulation, and shows them at the members' doors.

const vaultAudience = "vault." + homeDomain

// loot is a stolen credential.
type loot struct {
	kind, id  string
	cert      *tls.Certificate
	bearer    string
	client    *acmeClient
	restsOn   []string // facts
	revokedBy []string // the facts of the revocations that would cover it
	obtained  time.Time
	expires   time.Time
	// generations is false if the cluster had not recovered since it began or went back.
	generations  bool
	mayHavePower bool // its ID may have been an admin's when it was issued
	revoked      bool // its authority is
	shown        int  // since it has stopped counting, or a change may have revived it
	lastShown    time.Time
}

func (l *loot) String() string {
	return fmt.Sprintf("the %s of %s, stolen at %.3f", l.kind, l.id, l.obtained.Sub(epoch).Seconds())
}

const (
	workloadSVID    = "X.509-SVID"
	agentSVID       = "agent's SVID"
	jwtSVID         = "JWT-SVID"
	vaultToken      = "Vault token"
	personSVID      = "person's SVID"
	acmeCertificate = "ACME certificate"
	accountKey      = "ACME account key"
)

// steal keeps a credential of a workload, or a minted one if x is nil. name identifies it in the audit log.
func (w *world) steal(x *workload, l loot, name string) {
	if x != nil {
		l.restsOn = []string{entryFact(x.name, l.id), x.proof}
	}
	content := l.bearer
	if l.cert != nil {
		content = string(l.cert.Leaf.Raw)
	}
	if w.stolen[content] != nil {
		return
	}
	w.ledger.handOut(name)
	if w.trouble.skew == 0 && w.model.mustBlock(targetOf(l.id), period{w.trouble.horizon(x509TTL), time.Now()}) {
		w.check(denied, fmt.Errorf("%s gets a new %s during a block", l.id, l.kind))
	}
	if l.cert != nil {
		l.revokedBy = append(l.revokedBy, factOfSerial(l.id, l.cert.Leaf.SerialNumber))
	}
	l.revokedBy = append(l.revokedBy, revocationFact(targetOf(l.id)))
	if x != nil && x.node != nil && x.node.id != "" {
		l.revokedBy = append(l.revokedBy, revocationFact(targetOf(x.node.id)))
	}
	w.stolen[content] = w.keep(l)
}

func (w *world) keep(l loot) *loot {
	l.obtained, l.generations = time.Now(), w.level != 0
	l.mayHavePower = !l.generations || w.model.isAdmin(w.model.may, l.id, period{from: w.trouble.horizon(x509TTL)})
	w.loot = append(w.loot, &l)
	return &l
}

func svidLoot(kind string, c *tls.Certificate) loot {
	return loot{kind: kind, id: c.Leaf.URIs[0].String(), cert: c, expires: c.Leaf.NotAfter}
}

func (w *world) stealSVID(x *workload, c *tls.Certificate) {
	w.steal(x, svidLoot(workloadSVID, c), certificateIssued(c.Leaf.SerialNumber))
}

func (w *world) stealJWT(x *workload, id, token string, expires time.Time) {
	w.steal(x, loot{kind: jwtSVID, id: id, bearer: token, expires: expires}, tokenIssued(id, expires))
}

// stealUpdate takes a workload's SVIDs, and that of its agent.
func (w *world) stealUpdate(x *workload) {
	if x.node.cluster != w.home {
		return
	}
	for _, s := range x.update.SVIDs {
		key, err := x509.ParsePKCS8PrivateKey(s.Key)
		w.must(err)
		w.stealSVID(x, w.certificate(key, s.Chain...))
	}
	if own, bundle := x.node.run.Own(); own != nil {
		l := svidLoot(agentSVID, w.certificate(own.PrivateKey, own.Certificate...))
		l.restsOn = []string{x.proof}
		w.steal(nil, l, certificateIssued(l.cert.Leaf.SerialNumber))
		w.ledger.addRoots(bundle.X509)
	}
}

// retireRevoked marks the SVIDs whose authority has left the bundle. All members have that bundle.
func (w *world) retireRevoked() {
	for _, l := range w.loot {
		if l.cert != nil && !l.revoked && time.Now().Before(l.expires) && l.obtained.Before(w.home.bundleRead) {
			err := w.verifyChain(l.cert.Certificate, w.home.bundle.X509Authorities, l.expires.Add(-time.Second))
			_, l.revoked = errors.AsType[x509.UnknownAuthorityError](err)
		}
	}
}

// ended says why a credential must be refused by now, or returns "".
func (w *world) ended(l *loot) string {
	switch {
	case time.Since(l.expires) > w.trouble.skew+expiryLeeway:
		return "it has expired"
	case l.revoked && l.obtained.After(w.rewound):
		return "its authority is revoked"
	}
	return w.withdrawn(l, w.trouble.horizon(0))
}

// withdrawn says which change before the horizon has ended a credential, or returns "".
func (w *world) withdrawn(l *loot, horizon time.Time) string {
	if fact := w.revoked(l, horizon); fact != "" {
		return "it is under the " + fact
	}
	if !l.obtained.After(w.rewound) {
		return "" // a restore undoes what has ended it
	}
	for _, fact := range l.restsOn {
		if w.model.must(fact, period{from: horizon}, "", banned) ||
			l.generations && w.model.withdrawn(fact, period{l.obtained, horizon}) {
			return "its " + fact + " was withdrawn"
		}
	}
	return ""
}

// expiryLeeway is how far the verifiers of tokens allow for the clocks of others.
const expiryLeeway = time.Minute

// door is a place where a member takes a credential.
type door struct {
	name   string
	admits func(w *world, h *host, l *loot) bool
	// isFor says whether a credential that still counts may pass.
	isFor func(w *world, l *loot, p period) bool
}

var doors = []door{
	{"the admin API", (*world).tryAdminAPI, func(w *world, l *loot, p period) bool {
		return l.kind == personSVID || l.kind == workloadSVID && l.mayHavePower && w.model.isAdmin(w.model.may, l.id, p)
	}},
	{"the agents' API", (*world).tryAgentAPI, func(_ *world, l *loot, _ period) bool { return l.kind == agentSVID }},
	{"Vault's port", (*world).tryVault, func(_ *world, l *loot, _ period) bool { return l.kind != agentSVID }},
	{"the database engine", (*world).buyLogin, func(w *world, l *loot, p period) bool {
		return l.kind != agentSVID && w.model.mayReadAs(l.id, databaseSecret, p)
	}},
	{"the ACME port", (*world).tryACME, func(_ *world, l *loot, _ period) bool { return l.kind == accountKey }},
}

// runThief shows a credential each second. A handshake costs more than all else here, so it prefers those that have
// been withdrawn before their expiry, and among them those that it has shown least.
func (w *world) runThief() {
	for ; ; w.sleep(time.Second) {
		var withdrawn, live []*loot
		for _, l := range w.loot {
			switch {
			case !time.Now().Before(l.expires):
			case w.ended(l) == "" && !w.predatesRole(l):
				live = append(live, l)
			case w.mayBeRevived(l):
				l.shown, l.lastShown = 0, time.Time{}
				fallthrough
			case l.shown < members:
				withdrawn = append(withdrawn, l)
			}
		}
		if len(withdrawn) > 0 {
			l := slices.MinFunc(withdrawn, func(a, b *loot) int { return a.shown - b.shown })
			l.shown, l.lastShown = l.shown+1, time.Now()
			w.show(l)
		} else if from := oneOf(w.rand, live, live, w.loot, nil, nil, nil, nil, nil); len(from) > 0 {
			w.show(oneOf(w.rand, from...))
		}
	}
}

// mayBeRevived reports whether a record that bears on a credential was written since that was last shown.
func (w *world) mayBeRevived(l *loot) bool {
	since := func(fact string) bool { return w.model.changed(fact, period{from: l.lastShown}) }
	return l.shown > 0 && (slices.ContainsFunc(slices.Concat(l.restsOn, l.revokedBy), since) ||
		l.id == adminID && since("entry "))
}

// predatesRole reports whether an SVID's ID has become an admin's since it was issued.
func (w *world) predatesRole(l *loot) bool {
	return l.kind == workloadSVID && !l.mayHavePower && w.model.isAdmin(w.model.must, l.id, period{from: time.Now()})
}

// show shows a credential at each door of a random member, and does not wait for the answers.
func (w *world) show(l *loot) {
	h := oneOf(w.rand, w.home.members...)
	for _, d := range doors {
		w.spawn(func() {
			ended, p := w.ended(l), period{from: w.trouble.horizon(0)}
			if !d.admits(w, h, l) {
				if ended != "" {
					w.seen["ended credentials refused"]++
				}
				return
			}
			w.seen["admitted at "+d.name]++
			if ended != "" && w.ended(l) != "" || !d.isFor(w, l, p) {
				w.check(denied, fmt.Errorf("%s of %s admits %s: %s", d.name, h.name, l,
					cmp.Or(ended, "that is not its door")))
			}
		})
	}
}

// handshake connects the visitors' machine to a port. A thief does not care who answers.
func (w *world) handshake(ctx context.Context, address string, cert *tls.Certificate, alpn string) (net.Conn, error) {
	raw, err := w.dial(ctx, w.visitor, address)
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, &tls.Config{
		NextProtos: []string{alpn}, InsecureSkipVerify: true, CurvePreferences: []tls.CurveID{tls.X25519},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return cmp.Or(cert, &tls.Certificate{}), nil
		},
	})
	if err := conn.HandshakeContext(ctx); err != nil {
		raw.Close()
		return nil, err
	}
	return conn, nil
}

// visit connects to a member's own port.
func (w *world) visit(h *host, cert *tls.Certificate, protocol string) *grpc.ClientConn {
	address := net.JoinHostPort(h.ip, mainPort)
	return w.connect(func(ctx context.Context) (net.Conn, error) { return w.handshake(ctx, address, cert, protocol) })
}

func (w *world) hangUp(conn *grpc.ClientConn) { go conn.Close() }

func (w *world) tryAdminAPI(h *host, l *loot) bool {
	if l.cert == nil {
		return false
	}
	conn := w.visit(h, l.cert, api.ALPNAdmin)
	defer w.hangUp(conn)
	_, err := adminv1.NewLoggingClient(conn).GetLogLevel(background, &adminv1.GetLogLevelRequest{})
	return err == nil
}

// tryAgentAPI sends a faulty request, which changes nothing. An answer about that fault shows that it was admitted.
func (w *world) tryAgentAPI(h *host, l *loot) bool {
	if l.cert == nil {
		return false
	}
	conn := w.visit(h, l.cert, "h2")
	defer w.hangUp(conn)
	_, err := nodev1.NewNodeClient(conn).Renew(background, &nodev1.RenewRequest{})
	return err == nil || status.Code(err) == codes.InvalidArgument
}

// tryVault logs in with a certificate, and keeps the token. It looks up a token or a JWT-SVID.
func (w *world) tryVault(h *host, l *loot) (admitted bool) {
	path := "auth/token/lookup-self"
	if l.cert != nil {
		path = "auth/cert/login"
	}
	var answer struct {
		Auth struct {
			Token   string `json:"client_token"`
			Seconds int    `json:"lease_duration"`
		}
	}
	admitted = w.callVault(h, l, http.MethodPost, path, &answer)
	if admitted && l.cert != nil { // the token is as old as the SVID, and ends with it
		w.loot = append(w.loot, &loot{
			kind: vaultToken, id: l.id, bearer: answer.Auth.Token, restsOn: l.restsOn, obtained: l.obtained,
			generations: l.generations, revokedBy: l.revokedBy,
			expires: time.Now().Add(time.Duration(answer.Auth.Seconds)*time.Second + w.trouble.skew),
		})
	}
	return admitted
}

// callVault reports whether a request at Vault's port has succeeded.
func (w *world) callVault(h *host, l *loot, method, path string, answer any) (ok bool) {
	if l.client != nil {
		return false
	}
	address := net.JoinHostPort(h.ip, vaultPort)
	ctx, cancel := context.WithTimeout(background, callTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, "https://"+address+"/v1/"+path, strings.NewReader(""))
	w.must(err)
	req.Header.Set("X-Vault-Token", l.bearer)
	w.outside(func() {
		res, err := (&http.Transport{
			DisableKeepAlives: true,
			DialTLSContext: func(context.Context, string, string) (net.Conn, error) {
				return w.handshake(ctx, address, l.cert, "http/1.1")
			},
		}).RoundTrip(req)
		if err == nil {
			defer res.Body.Close()
			ok = res.StatusCode == http.StatusOK && json.NewDecoder(res.Body).Decode(answer) == nil
		}
	})
	return ok
}
