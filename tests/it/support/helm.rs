//! Renders the Helm chart, and runs its containers as processes.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::eventually;
use super::servers::{self, ROOT};
use super::worker::{self, Worker};

/// Returns the objects of release `outbox` in namespace `shop`, or Helm's error.
pub fn render(values: &Value) -> Result<Vec<Value>, String> {
    let dev = std::env::var_os("OUTBOX_DEV_DIR");
    let helm = dev
        .map_or_else(|| Path::new(ROOT).join(".dev"), PathBuf::from)
        .join("kubernetes-helm");
    let installed = Command::new(format!("{ROOT}/scripts/install/conda-forge.sh"))
        .arg(&helm)
        .arg("kubernetes-helm")
        .status();
    assert!(installed.unwrap().success());
    let file = servers::folder("helm").join("values.json");
    std::fs::write(&file, values.to_string()).unwrap();
    let output = Command::new(helm.join("bin/helm"))
        .args(["template", "outbox", "packaging/helm/outbox-tailer"])
        .args(["--namespace", "shop", "--values"])
        .arg(file)
        .current_dir(ROOT)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    Ok(serde_saphyr::from_multiple(&String::from_utf8(output.stdout).unwrap()).unwrap())
}

/// Returns the values of the manual's example.
pub fn example() -> Value {
    serde_saphyr::from_str(include_str!("../../../examples/helm-values.yaml")).unwrap()
}

pub fn object<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let is_it = |object: &&Value| object["kind"] == kind && object["metadata"]["name"] == name;
    let found = objects.iter().find(is_it);
    found.unwrap_or_else(|| panic!("no {kind} {name}"))
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

pub fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

/// Returns the configuration file of a Job or a Deployment.
pub fn config_text(object: &Value) -> &str {
    text(&object["spec"]["template"]["metadata"]["annotations"]["outbox-tailer/config"])
}

/// The container of a Job or a Deployment, with its volumes in a directory that stands for `/`.
pub struct Pod {
    pub container: Value,
    pub config: PathBuf,
}

impl Pod {
    /// Mounts the volumes as the kubelet would. `secrets` has the keys and values of each Secret.
    pub fn mount(object: &Value, secrets: &Value) -> Self {
        let root = servers::folder("pod").display().to_string();
        let pod = &object["spec"]["template"]["spec"];
        let container = pod["containers"][0].clone();
        for mount in list(&container["volumeMounts"]) {
            let folder = PathBuf::from(format!("{root}{}", text(&mount["mountPath"])));
            std::fs::create_dir_all(&folder).unwrap();
            let mut volumes = list(&pod["volumes"]).iter();
            let volume = volumes.find(|v| v["name"] == mount["name"]).unwrap();
            if let Some(name) = volume["secret"]["secretName"].as_str() {
                for (key, value) in secrets[name].as_object().unwrap() {
                    std::fs::write(folder.join(key), text(value)).unwrap();
                }
            } else if volume["emptyDir"].is_null() {
                let item = &volume["downwardAPI"]["items"][0];
                let field = "metadata.annotations['outbox-tailer/config']";
                assert_eq!(item["fieldRef"]["fieldPath"], field);
                // Each pod has its own file system and its own ports.
                let listen = format!("0.0.0.0:{}", container["ports"][0]["containerPort"]);
                let config = config_text(object)
                    .replace("\"/run/", &format!("\"{root}/run/"))
                    .replace(&listen, "127.0.0.1:0");
                std::fs::write(folder.join(text(&item["path"])), config).unwrap();
            }
        }
        assert_eq!(container["args"][0], "--config");
        let config = format!("{root}{}", text(&container["args"][1])).into();
        Pod { container, config }
    }

    /// Returns the arguments that follow `--config FILE`.
    pub fn arguments(&self) -> Vec<&str> {
        list(&self.container["args"])[2..]
            .iter()
            .map(text)
            .collect()
    }

    /// Runs the Job, and asserts that it succeeds and prints JSON. Like Kubernetes, it retries a transient error.
    pub fn complete(&self) {
        let ended = eventually("the Job ends", || {
            Some(worker::run(&self.config, &self.arguments())).filter(|ended| ended.code != Some(4))
        });
        assert_eq!(ended.code, Some(0), "{ended:#?}");
        let printed = serde_json::from_str::<Value>(&ended.stdout);
        assert!(printed.is_ok_and(|json| json.is_object()), "{ended:#?}");
    }

    /// Starts a worker, and waits until both of its probes succeed.
    pub fn start(&self) -> Worker {
        assert_eq!(self.arguments(), ["--log-format", "json", "run"]);
        let mut worker = Worker::start(&self.config, &[]);
        for probe in ["livenessProbe", "readinessProbe"] {
            let path = text(&self.container[probe]["httpGet"]["path"]);
            eventually(probe, || (worker.get(path).0 == 200).then_some(()));
        }
        worker
    }
}
