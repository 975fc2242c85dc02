//go:build integration

package mesh

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
)

// meshApp is a workload with a service account of its name. Nothing in it knows of Countersign, but its annotations.
type meshApp struct {
	name        string
	account     string // of another app, to use instead
	kind        string // Pod if empty, Deployment, StatefulSet, Job or CronJob
	replicas    int
	annotations string // in YAML's flow style, as are the next
	containers  []string
	spec        string // more fields of the pod
	service     string // the fields of a Service of the same name; empty: none
}

// container returns a container that the restricted Pod Security Standard admits, with more fields.
func container(name, image, more string, command ...string) string {
	argv, _ := json.Marshal(command)
	return fmt.Sprintf(`{name: %s, image: %q, command: %s, terminationMessagePolicy: FallbackToLogsOnError,
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}, %s}`, name, image, argv, more)
}

func (a meshApp) manifest(ns string) string {
	if !strings.Contains(a.spec, "terminationGracePeriodSeconds") {
		a.spec = "terminationGracePeriodSeconds: 1, " + a.spec
	}
	meta := fmt.Sprintf("name: %s, namespace: %s", a.name, ns)
	labels := fmt.Sprintf("labels: {app: %s}, annotations: {%s}", a.name, a.annotations)
	pod := fmt.Sprintf(`{serviceAccountName: %s, automountServiceAccountToken: false, enableServiceLinks: false,
  securityContext: {runAsUser: 1000, runAsGroup: 1000, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}},
  containers: [%s], %s}`, cmp.Or(a.account, a.name), strings.Join(a.containers, ", "), a.spec)
	out := "---\napiVersion: v1\nkind: ServiceAccount\nmetadata: {" + meta + "}\n"
	if a.service != "" {
		out += fmt.Sprintf("---\napiVersion: v1\nkind: Service\nmetadata: {%s}\nspec: {selector: {app: %s}, %s}\n",
			meta, a.name, a.service)
	}
	version, spec := "apps/v1", fmt.Sprintf("replicas: %d, selector: {matchLabels: {app: %s}},",
		cmp.Or(a.replicas, 1), a.name)
	switch a.kind {
	case "":
		return out + fmt.Sprintf("---\napiVersion: v1\nkind: Pod\nmetadata: {%s, %s}\nspec: %s\n", meta, labels, pod)
	case "Job":
		version, spec = "batch/v1", "backoffLimit: 0,"
	case "CronJob":
		return out + fmt.Sprintf(`---
apiVersion: batch/v1
kind: CronJob
metadata: {%s}
spec: {schedule: "* * * * *", successfulJobsHistoryLimit: 100, failedJobsHistoryLimit: 100,
  jobTemplate: {spec: {backoffLimit: 0, template: {metadata: {%s}, spec: %s}}}}
`, meta, labels, pod)
	case "StatefulSet":
		spec += " serviceName: " + a.name + ","
	}
	return out + fmt.Sprintf("---\napiVersion: %s\nkind: %s\nmetadata: {%s}\n"+
		"spec: {%s template: {metadata: {%s}, spec: %s}}\n", version, a.kind, meta, spec, labels, pod)
}

func (p *meshPlay) deploy(apps ...meshApp) {
	p.T.Helper()
	for _, a := range apps {
		p.Apply(a.manifest(p.NS))
	}
}

// webApp is nginx, which answers with the path. It has port 8080 behind the Service's 80 in both IP families, and 8081
// on localhost only. As on any Kubernetes, it serves on until kube-proxy has heard of its end.
func (p *meshPlay) webApp(name string, replicas int) meshApp {
	p.Apply(`
apiVersion: v1
kind: ConfigMap
metadata: {name: nginx, namespace: ` + p.NS + `}
data:
  nginx.conf: |
    daemon off; pid /tmp/pid; error_log stderr;
    events {}
    http {
      access_log off;
      client_body_temp_path /tmp/1; proxy_temp_path /tmp/2; fastcgi_temp_path /tmp/3;
      uwsgi_temp_path /tmp/4; scgi_temp_path /tmp/5;
      server {
        listen 8080; listen [::]:8080; listen 127.0.0.1:8081;
        location / { return 200 "$uri\n"; }
        location = /missing { return 404; }
        location = /metrics { return 200 "serving 1\n"; }
      }
    }
`)
	return meshApp{
		name: name, kind: "Deployment", replicas: replicas,
		containers: []string{container("nginx", "node.test/nginx:it", `ports: [{name: http, containerPort: 8080}],
    volumeMounts: [{name: config, mountPath: /config}], lifecycle: {preStop: {sleep: {seconds: 4}}},
    readinessProbe: {httpGet: {port: http}, periodSeconds: 1, timeoutSeconds: 10}`,
			"/nginx", "-e", "stderr", "-c", "/config/nginx.conf")},
		spec:    "terminationGracePeriodSeconds: 20, volumes: [{name: config, configMap: {name: nginx}}]",
		service: "ipFamilyPolicy: RequireDualStack, ports: [{port: 80, targetPort: http}]",
	}
}

// postgresApp is PostgreSQL behind a headless Service.
func postgresApp() meshApp {
	return meshApp{
		name: "db", kind: "StatefulSet", service: "clusterIP: None, ports: [{port: 5432}]",
		containers: []string{container("postgres", toolsImage,
			"readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1, timeoutSeconds: 10}", "/bin/sh", "-ec",
			`cd /usr/lib/postgresql/*/bin; ./initdb --no-sync -A trust /tmp/db
			echo host all all all trust >> /tmp/db/pg_hba.conf
			exec ./postgres -D /tmp/db -h '*' -k '' -c jit=off -c fsync=off`)},
	}
}

// natsApp is NATS, whose server speaks first.
func natsApp() meshApp {
	return meshApp{
		name: "nats", kind: "Deployment", service: "ports: [{port: 4222}]",
		containers: []string{container("nats", toolsImage, "", "/usr/sbin/nats-server")},
	}
}

// clientApp waits for calls to make. Each further container runs "pod COMMAND ARGUMENT" and is named COMMAND.
func clientApp(name, kind string, commandsAndArguments ...string) meshApp {
	a := meshApp{name: name, kind: kind, containers: []string{container("main", toolsImage, "", "/pod", "pause")}}
	for rest := commandsAndArguments; len(rest) > 0; rest = rest[2:] {
		a.containers = append(a.containers, container(rest[0], toolsImage, "", "/pod", rest[0], rest[1]))
	}
	return a
}
