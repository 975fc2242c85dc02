//go:build integration

package mesh

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

const (
	// outsideDatabase is how the test's own DNS server names an address beyond the cluster.
	outsideDatabase = "managed.default.svc.cluster.local"
	outsideSite     = outsideDatabase + ":8443"
	prometheusImage = "node.test/prometheus:it"
)

// busyShop is an application whose callers count their calls:
//
//	shop/web              -> shop/api, through a connection pool
//	legacy/cron           -> shop/api, once a minute, as soon as its pod starts
//	monitoring/prometheus -> shop/stock, on a permissive port
//	shop/report           -> PostgreSQL and HTTPS outside the cluster
//	shop/backup           -> the same, once a minute, with report's service account
type busyShop struct {
	shop, legacy, monitoring *meshPlay

	logs    map[string]*harness.RunningPod // of every pod that web and report have had
	scrapes map[string]callCount           // of every pod that Prometheus has had
}

type callCount struct{ served, failed int }

func startBusyShop(p *meshPlay) *busyShop {
	s := &busyShop{
		shop: p.namespace("shop", ""), legacy: p.namespace("legacy", ""), monitoring: p.namespace("monitoring", ""),
		logs: map[string]*harness.RunningPod{}, scrapes: map[string]callCount{},
	}
	api, stock := s.shop.webApp("api", 2), s.shop.webApp("stock", 1)
	api.kind, stock.annotations = "StatefulSet", `countersign.io/permissive-ports: "8080"`
	apart := clientApp("apart", "")
	apart.annotations = `countersign.io/inject: "false"`
	s.shop.deploy(api, stock, apart)
	p.deploy(clientApp("stranger", ""))
	p.startOutsideDatabase()
	p.startOutsideSite()
	s.shop.ready("api", 2)
	stranger := p.ready("stranger", 1)
	for _, c := range []call{byHTTP("api.shop"), byHTTP("stock.shop"), bySQL(outsideDatabase)} {
		stranger.reaches(c)
	}

	const database = "postgresql://shop@" + outsideDatabase + "/postgres?connect_timeout=30"
	const fetch = "/curl -ksSf -m 30 https://" + outsideSite
	const queries = `trap exit TERM
		while :; do
		  /bin/psql "$0" -Atc "select '{\"Event\": \"served\"}', pg_sleep(2)" -F ' ' || echo '{"Event": "failed"}'
		  ` + fetch + ` || echo '{"Event": "failed"}'
		done`
	s.shop.deploy(meshApp{
		name: "web", kind: "Deployment",
		containers: []string{container("main", toolsImage, "", "/pod", "pool", "api.shop:80")},
	}, meshApp{
		name: "report", kind: "Deployment", spec: "terminationGracePeriodSeconds: 30",
		containers: []string{container("main", toolsImage, "", "/bin/sh", "-c", queries, database)},
	}, meshApp{
		name: "backup", kind: "CronJob", account: "report", spec: "restartPolicy: Never",
		containers: []string{container("main", toolsImage, "", "/bin/sh", "-ec", fetch+`; /bin/psql "$0" -c ''`,
			database)},
	})
	s.legacy.deploy(meshApp{
		name: "cron", kind: "CronJob", spec: "restartPolicy: Never",
		containers: []string{container("main", toolsImage, "", "/curl", "-sSf", "-m", "30", "http://api.shop/")},
	})
	s.monitoring.startPrometheus("stock.shop:80")
	s.awaitRollouts()
	s.noteScrapes()
	return s
}

// startOutsideDatabase runs PostgreSQL on the node's network, where it has the address node.Beyond.
func (p *meshPlay) startOutsideDatabase() {
	db := postgresApp()
	db.kind, db.service, db.spec = "", "", "hostNetwork: true"
	p.deploy(db)
	p.Apply(`
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: managed, namespace: default, labels: {kubernetes.io/service-name: managed}}
addressType: IPv4
endpoints: [{addresses: [` + node.Beyond + `]}]
`)
	p.ready("db", 1)
}

// startOutsideSite serves empty pages as outsideSite.
func (p *meshPlay) startOutsideSite() {
	empty := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})
	server := &httptest.Server{Config: &http.Server{Handler: empty}}
	p.must(p.N.Enter(func() (err error) { server.Listener, err = net.Listen("tcp", node.Beyond+":8443"); return err }))
	server.StartTLS()
	p.T.Cleanup(server.Close)
}

func (p *meshPlay) startPrometheus(target string) {
	image, programs := node.Image{Name: prometheusImage}, cluster.Tool("prometheus/usr/bin")
	p.must(image.AddLinked(programs, programs+"/prometheus", "/bin/sh"))
	p.must(p.N.Build(p.Ctx, image))
	app := clientApp("prometheus", "Deployment")
	app.containers = append(app.containers, container("prometheus", prometheusImage, "", "/bin/sh", "-ec",
		`cd /tmp; echo "$0" >prometheus.yml
		exec /prometheus --config.file=prometheus.yml --storage.tsdb.path=data --web.listen-address=127.0.0.1:9090`,
		"scrape_configs: [{job_name: shop, scrape_interval: 10s, static_configs: [{targets: ['"+target+"']}]}]"))
	p.deploy(app)
}

// awaitRollouts waits until the shop has only its newest pods, and until web and report have been served once more.
func (s *busyShop) awaitRollouts() {
	s.shop.T.Helper()
	for _, workload := range []string{"statefulset/api", "deployment/stock", "deployment/web", "deployment/report"} {
		s.shop.m.OK("kubectl rollout status --timeout=5m -n shop " + workload)
	}
	s.shop.ready("api", 2)
	for _, app := range []string{"web", "report"} {
		pod := s.shop.ready(app, 1)
		if s.logs[pod.Name] == nil {
			s.logs[pod.Name] = pod.follow("main")
		}
		s.logs[pod.Name].Next("served", len(s.logs[pod.Name].Seen()))
	}
}

// awaitCalls waits until every caller has been served once more.
func (s *busyShop) awaitCalls() {
	s.shop.T.Helper()
	since := time.Now()
	s.shop.eventuallyWithin(recordsDelay, "the CronJobs run", func() error {
		if s.legacy.jobRuns("cron", since).served == 0 || s.shop.jobRuns("backup", since).served == 0 {
			return errors.New("no further run has succeeded")
		}
		return nil
	})
	s.awaitRollouts()
	s.noteScrapes()
}

// jobRuns counts the runs that began after a time.
func (p *meshPlay) jobRuns(app string, since time.Time) (runs callCount) {
	pods, err := p.N.Pods(p.Ctx, p.NS, "app="+app)
	p.must(err)
	for _, pod := range pods {
		if !pod.CreationTimestamp.After(since) {
			continue
		}
		switch pod.Status.Phase {
		case "Succeeded":
			runs.served++
		case "Failed":
			runs.failed++
		}
	}
	return runs
}

// noteScrapes waits for a further successful scrape, and keeps the counts, which end with Prometheus's pod.
func (s *busyShop) noteScrapes() {
	p := s.monitoring
	p.T.Helper()
	pod := p.ready("prometheus", 1)
	before := s.scrapes[pod.Name]
	p.eventuallyWithin(recordsDelay, "Prometheus scrapes", func() error {
		out, err := p.N.Exec(p.Ctx, p.NS, pod.Name, "main", byHTTP("127.0.0.1:9090")("api/v1/query?query=up[1h]")...)
		if err != nil {
			return err
		}
		s.scrapes[pod.Name] = callCount{strings.Count(out, `,"1"]`), strings.Count(out, `,"0"]`)}
		if s.scrapes[pod.Name].served == before.served {
			return fmt.Errorf("no further scrape has succeeded: %s", out)
		}
		return nil
	})
}

// countCalls fails the test if any call has failed.
func (s *busyShop) countCalls() {
	t := s.shop.T
	counts := map[string]callCount{
		"cron": s.legacy.jobRuns("cron", time.Time{}), "backup": s.shop.jobRuns("backup", time.Time{}),
	}
	add := func(caller string, c callCount) {
		counts[caller] = callCount{counts[caller].served + c.served, counts[caller].failed + c.failed}
	}
	for _, c := range s.scrapes {
		add("prometheus", c)
	}
	for _, log := range s.logs {
		for _, call := range log.Seen() {
			if call.Event == "served" {
				add(log.Pod.Labels["app"], callCount{served: 1})
			} else {
				add(log.Pod.Labels["app"], callCount{failed: 1})
				t.Logf("a call of %s failed: %v", log.Pod.Name, call)
			}
		}
	}
	for caller, c := range counts {
		t.Logf("%s had %d calls served and %d failed", caller, c.served, c.failed)
		if c.failed > 0 {
			t.Errorf("%d calls of %s failed, want none", c.failed, caller)
		}
	}
}
