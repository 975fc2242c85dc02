package breadth

import "slices"

// differs is the exit code of diff if the file would change something.
const differs = 7

// prune holds the flags with which a pipeline applies the whole configuration, and asTeam those of a remote operator
// whose role is limited to the scope t7.
const (
	prune  = " --owner git --prune --allow-mass-delete"
	asTeam = " --member $MEMBER --svid team"
)

// sequences returns all rows in the order in which they run. Those that remove much of the installation come last.
func sequences() []sequence {
	return slices.Concat(reads(), searches(), teamReads(), offline(), diffs(), consolePages(), routes(),
		agentCommands(), changes(), removals())
}

func reads() []sequence {
	return each(
		one("status"), one("whoami"), few("check").exits(0, 1), all("export"), all("search t7"), all("search sa"),
		one("cluster members"), one("cluster show ca-1"), one("cluster status").exits(0, 1),
		one("server log-level"), all("debug --duration 1s --write debug.tar.gz").as("debug"),

		all("entry list"), all("entry list -o json"), all("entry list -s k8s:ns:t7"), all("entry list --id $NS/*"),
		one("entry show $NS/sa/a3"),
		one("entry explain -s k8s:cluster:main -s k8s:ns:t7 -s k8s:sa:zz").as("entry explain"),
		all("identity list"), one("identity show /ns/t7/sa/a0"),
		all("identity show /ns/t0/sa/a8").as("identity show: a service that every team calls"),
		one("x509 mint --id $NS/sa/a2 --write minted"), one("jwt mint --id $NS/sa/a2 --audience x"),

		all("intention list"), all("intention list -o json"), all("intention list --to $NS/sa/a0"),
		one("intention show t7-in0"),
		one("intention check --from $NS/sa/a0 --to $TD/ns/t0/sa/a8 --port 4317").as("intention check"),
		one("intention explain --from $NS/sa/a0 --to $TD/ns/t0/sa/a8 --port 4317").as("intention explain"),

		all("secret list"), one("secret show t7/a0/key"), one("secret get t7/a0/key"),
		one("secret versions t7/a0/key"), all("secret policy list"), one("secret policy show t7/a0/"),
		one("secret policy check t7/a0/key --id $NS/sa/a0"), all("transit list"), one("transit show shared"),
		all("database list"), one("database show db0"), all("database leases"), one("database leases db0"),

		all("scope list"), one("scope show t7"), all("role list"), one("role show t7"),
		all("kube list"), one("kube show edge"), all("idp list"), one("idp show ci"),
		all("agent list"), one("agent show h1"), all("token list"),
		all("acme account list"), one("acme account show t7"), all("acme client list"),
		one("acme client show $CLIENT"),

		all("federation list"), one("federation show partner.org"), one("federation refresh partner.org"),
		one("bundle show"), one("bundle list"), one("bundle count"), one("bundle status"),
		one("authority list"), one("authority show $AUTHORITY"), one("seal status"),
		one("audit anchors"), one("migrate spire status").exits(0, 1, 3),
	)
}

// searches are the commands that read the audit log.
func searches() []sequence {
	byOutcome, byName := all("audit query --outcome failed"), all("audit query --who nobody")
	return append(each(
		one("audit tail"), all("audit tail -n 10000"), all("audit tail --action ban"),
		all("audit query --action ban"), all("audit query --outcome refused"), all("audit query --on t8/a0/key"),
		all("audit query --on $NS/sa/a0"), all("audit query --since 24h"),
		all("secret uses t7/a0/key"), all("secret uses t7/a0/key --wait 0").exits(0, 1),
		all("mesh status"), all("intention traffic"),
		all("intention traffic --to $NS/sa/a1"), all("intention generate --to $NS/sa/a1").exits(0, 1, 3),
		all("intention simulate -f notes.json").exits(0, 1, differs),
		all("intention simulate -f one.json --owner git --prune").as("intention simulate: the files of apply"),
	),
		sequence{byOutcome, byOutcome.day("--until 9d"), byOutcome.day("--since 5d --until 4d")},
		sequence{
			byName, byName.day("--until 9d").as("audit query: the first of ten days, by a name"),
			byName.day("--since 5d --until 4d").as("audit query: the sixth of ten days, by a name"),
		})
}

func teamReads() []sequence {
	rows := []row{
		all("entry list"), all("intention list"), all("secret list"), all("secret policy list"), all("export"),
		all("search sa"), all("audit tail"), all("audit query --since 24h"), all("intention traffic"),
		all("identity list"), one("identity show /ns/t7/sa/a0"), few("check").exits(0, 1),
		few("diff -f team.json --owner git").exits(differs),
	}
	for i := range rows {
		rows[i] = byTeam(rows[i])
	}
	return each(rows...)
}

func byTeam(r row) row {
	r.name, r.line = "in a scope: "+r.name, r.line+asTeam
	return r
}

// offline has the commands that ask no member.
func offline() []sequence {
	return append(each(
		one("version"), one("config check ca-1/server.yaml").exits(0, 1),
		all("validate -f all.json"), all("validate -f export.yaml"),
		all("audit verify ca-1/data/audit --no-signatures").as("audit verify"),
		all("import spire -f spire.json --trust-domain example.org "+
			"--parent $TD/spire/agent/x509pop/*=agent:label:role:db").as("import spire"),
		all("import consul -f consul.json --trust-domain example.org --namespace old").exits(0, 1).as("import consul"),
		all("import vault -f vault.json --existing export.yaml --trust-domain example.org --auth kubernetes=main "+
			"--mount secret=vault/").as("import vault"),
		all("inject -f pods.json"),
	), sequence{
		all("backup save given --key-file backup.key").as("backup save --key-file"),
		one("backup key set backup.key"), one("backup key show"), all("backup save backup"),
		all("backup inspect backup --key file:$DIR/backup.key").as("backup inspect"),
		all("backup rehearse backup -c restored.yaml --key file:$DIR/backup.key").as("backup rehearse"),
		all("backup restore backup -c restored.yaml --key file:$DIR/backup.key").as("backup restore"),
	})
}

func diffs() []sequence {
	whole := func(file, what string) row { return all("diff -f " + file + prune).exits(differs).as("diff: " + what) }
	return each(
		few("diff -f all.json"+prune).as("diff: no change"),
		few("diff -f export.yaml"+prune).exits(0, differs).as("diff: no change, from YAML"),
		few("diff -f one.json"+prune).exits(differs).as("diff: one intention"),
		few("diff -f one-entry.json"+prune).exits(differs).as("diff: one entry"),
		few("diff -f one.json -o markdown --unlisted"+prune).exits(differs).as("diff -o markdown"),
		whole("ttl.json", "every lifetime"), whole("ports.json", "every intention"),
		whole("selectors.json", "a selector on most entries"), whole("scopes.json", "every scope"),
		whole("policies.json", "every policy"), whole("no-edge.json", "prune a cluster's records"),
		whole("nothing.json --allow-empty", "prune everything"),
		whole("ttl.json --member $MEMBER --svid ci-admin", "every lifetime, by a remote operator"),
	)
}

func agentCommands() []sequence {
	agent := func(line string) row { return one(agentProgram + " " + line) }
	return each(
		agent("fetch x509"), agent("fetch jwt --audience y"), agent("fetch bundles"), agent("explain"),
		agent("fetch x509 --direct --server $MEMBER --ca-pin $PIN --token-path token").
			as(agentProgram+" fetch x509 --direct"),
		agent("secret get live/key"), agent("secret get database/db0"), agent("secret list live/"),
		agent("secret put live/new --file value"), agent("envoy rbac --port 8080"),
		agent("transit encrypt shared --file value"), agent("transit hmac shared --file value"),
		agent("transit sign releases --file value"), agent("transit random --bytes 16"),
		agent("transit decrypt shared --file ciphertext.txt").as(agentProgram+" transit decrypt $CIPHERTEXT"),
		agent("transit verify releases --file value --proof $SIGNATURE"),
	)
}
