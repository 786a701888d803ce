//! Starts PostgreSQL, standbys and PgBouncer on loopback, with test certificates.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::port::free_port;
use super::{require, wait_until};

/// The password of the role `app`, and its encoding in a URL.
const PASSWORD: &str = "p@ss/word";
const LOGIN: &str = "app:p%40ss%2Fword";

/// Finds one of PostgreSQL's programs in the directory `AEP_TEST_POSTGRES_BIN`, or else in the newest Debian package.
pub fn find_postgres_program(name: &str) -> PathBuf {
    if let Some(directory) = std::env::var_os("AEP_TEST_POSTGRES_BIN") {
        let file = Path::new(&directory).join(name);
        assert!(file.is_file(), "AEP_TEST_POSTGRES_BIN has no {name}");
        return file;
    }
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().map(|entry| entry.unwrap().path());
    let packaged = versions.max().map(|newest| newest.join("bin").join(name)).filter(|file| file.is_file());
    require::unwrap_or_panic_with_remedy(
        "PostgreSQL",
        "apt install postgresql",
        packaged.or_else(|| require::find_program(name)),
    )
}

#[track_caller]
fn run_expecting_success(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn is_root() -> bool {
    fs::metadata("/proc/self").unwrap().uid() == 0
}

/// A temporary directory with `ca.crt`, a `server.crt` signed by it, and a self-signed `other.crt`, all for 127.0.0.1
/// and `db.test`.
pub struct Certificates(PathBuf);

impl Certificates {
    pub fn new() -> Self {
        let openssl = require::program_path("openssl");
        let files = Self(super::system_scratch_path("servers"));
        fs::create_dir(&files.0).unwrap();
        let signed = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE";
        for (name, more) in [("ca", ""), ("other", ""), ("server", signed)] {
            let arguments = format!(
                "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN={name} \
                 -keyout {name}.key -out {name}.crt -addext subjectAltName=IP:127.0.0.1,DNS:db.test {more}"
            );
            run_expecting_success(Command::new(&openssl).args(arguments.split_whitespace()).current_dir(&files.0));
        }
        files
    }

    pub fn file_path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }
}

impl Drop for Certificates {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A primary server and what was started beside it. The role `app` owns two databases: `secure` accepts only TLS, and
/// `plain` accepts only unencrypted connections.
pub struct Postgres {
    pub port: u16,
    pub files: Certificates,
    bouncer: Option<Child>,
}

/// Returns the URL for the role `app` on these ports. `rest` is the database and the query.
pub fn app_role_url(ports: &[u16], rest: &str) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("postgres://{LOGIN}@{}/{rest}", hosts.join(","))
}

/// Runs SQL with `psql` and returns its output.
#[track_caller]
pub fn run_psql(url: &str, sql: &str) -> String {
    run_expecting_success(
        Command::new(find_postgres_program("psql")).env("PGCLIENTENCODING", "UTF8").args(["-XAtq", url, "-c", sql]),
    )
}

impl Postgres {
    pub fn start() -> Self {
        let version = run_expecting_success(Command::new(find_postgres_program("initdb")).arg("--version"));
        let servers = Self { port: free_port(), files: Certificates::new(), bouncer: None };
        servers.create_data_directory(&Path::new(env!("CARGO_TARGET_TMPDIR")).join(version));
        let rules = "host all,replication admin 127.0.0.1/32 trust\nlocal all all trust\n\
                     hostssl secure app 127.0.0.1/32 scram-sha-256\nhostnossl plain app 127.0.0.1/32 scram-sha-256\n";
        fs::write(servers.files.file_path("primary/pg_hba.conf"), rules).unwrap();
        let settings = format!(
            "listen_addresses='127.0.0.1'\nunix_socket_directories='{}'\nfsync=off\nshared_buffers=16MB\n\
             ssl=on\nssl_cert_file='../server.crt'\nssl_key_file='../server.key'\n",
            servers.files.0.display()
        );
        fs::write(servers.files.file_path("primary/postgresql.conf"), settings).unwrap();
        servers.run_pg_ctl(&format!("start -D primary -o -p{}", servers.port));
        servers.run_as_superuser("postgres", &format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
        for database in ["secure", "plain"] {
            servers.run_as_superuser("postgres", &format!("CREATE DATABASE {database} OWNER app"));
        }
        servers
    }

    /// Creates the primary's data directory. `initdb` is slow, so its first result is kept as `template` and copied.
    fn create_data_directory(&self, template: &Path) {
        let data = self.files.0.join("primary");
        let copy = |from: &Path, to: &Path| run_expecting_success(Command::new("cp").arg("-Rp").args([from, to]));
        if template.exists() {
            copy(template, &data);
        }
        if is_root() {
            run_expecting_success(Command::new("chown").args(["-R", "postgres"]).arg(&self.files.0));
        }
        if !data.exists() {
            run_expecting_success(
                &mut self.unprivileged_command("initdb -D primary -U admin -A trust -E UTF8 --locale=C --no-sync"),
            );
            let complete = super::scratch_path("initdb");
            copy(&data, &complete);
            // Another test may have been faster.
            fs::rename(&complete, template).or_else(|_| fs::remove_dir_all(&complete)).unwrap();
        }
    }

    /// The servers refuse to run as root.
    fn unprivileged_command(&self, line: &str) -> Command {
        let (program, arguments) = line.split_once(' ').unwrap();
        let mut command = Command::new("setpriv");
        if is_root() {
            command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]);
        }
        let file = if program == "pgbouncer" { require::program_path(program) } else { find_postgres_program(program) };
        command.arg(file).args(arguments.split(' ')).current_dir(&self.files.0);
        command
    }

    /// Runs `pg_ctl`.
    #[track_caller]
    pub fn run_pg_ctl(&self, arguments: &str) {
        run_expecting_success(&mut self.unprivileged_command(&format!("pg_ctl --wait --log=log {arguments}")));
    }

    pub fn admin_url(&self, database: &str) -> String {
        format!("postgres://admin@127.0.0.1:{}/{database}", self.port)
    }

    /// Runs SQL on the primary as a superuser.
    #[track_caller]
    pub fn run_as_superuser(&self, database: &str, sql: &str) -> String {
        run_psql(&self.admin_url(database), sql)
    }

    /// Starts a streaming standby and returns its port.
    pub fn start_standby(&self) -> u16 {
        let port = free_port();
        run_expecting_success(&mut self.unprivileged_command(&format!(
            "pg_basebackup -D standby -R -N -c fast -d {}",
            self.admin_url("postgres")
        )));
        self.run_pg_ctl(&format!("start -D standby -o -p{port}"));
        port
    }

    /// Starts PgBouncer in transaction mode, with one server connection that all clients share. Returns its port.
    pub fn start_pgbouncer(&mut self) -> u16 {
        let port = free_port();
        let settings = format!(
            "[databases]\nplain = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = md5\nauth_file = users\nadmin_users = app\npool_mode = transaction\n\
             default_pool_size = 1\nserver_tls_sslmode = disable\n",
            self.port
        );
        fs::write(self.files.file_path("pgbouncer.ini"), settings).unwrap();
        fs::write(self.files.file_path("users"), format!("\"app\" \"{PASSWORD}\"\n")).unwrap();
        self.bouncer =
            Some(self.unprivileged_command("pgbouncer pgbouncer.ini").stderr(Stdio::null()).spawn().unwrap());
        wait_until("PgBouncer listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        port
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if let Some(bouncer) = &mut self.bouncer {
            let _ = (bouncer.kill(), bouncer.wait());
        }
        for data in ["standby", "primary"].into_iter().filter(|data| Path::new(&self.files.file_path(data)).exists()) {
            let _ = self.unprivileged_command(&format!("pg_ctl stop -m immediate -D {data}")).output();
        }
    }
}
