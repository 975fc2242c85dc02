// Logs in with a pod's token by node-vault. Prints the password in shop/db and the status for bank/db.
const fs = require('fs');
const vault = require('node-vault')({ endpoint: process.env.VAULT_ADDR });

async function main() {
  const jwt = fs.readFileSync(process.env.POD_TOKEN_FILE, 'utf8');
  await vault.kubernetesLogin({ mount_point: 'kubernetes', role: 'any', jwt }); // this version has no default mount
  await vault.tokenLookupSelf();
  const secret = await vault.read('secret/data/shop/db');
  const status = await vault.read('secret/data/bank/db').then(() => 200, (e) => e.response.statusCode);
  console.log(secret.data.data.password, status);
}

main().catch((e) => {
  console.error(e.message);
  process.exit(1);
});
